//! The permissions for the objects of alarms and silences. They follow from the grants alone, because
//! shard 0 does not have the objects.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use admin_api::{Alarm, Code, ConsumerHealth, ObjectKind, ObjectRef, Problem};
use broker::ConsumerKey;
use security::{Action, Decision, ResourceKind};
use service::Caller;

use super::AREA;
use crate::api::routes::{ApiContext, HttpError};

/// The grants that apply to one kind of object.
#[derive(Clone, Copy, Debug)]
enum Guard {
    /// Those for an area of the admin API.
    Area(&'static str),
    /// Those for a resource with the name of the object.
    Resource(ResourceKind),
}

fn guard(kind: ObjectKind) -> Guard {
    match kind {
        ObjectKind::Node | ObjectKind::Shard | ObjectKind::Replica | ObjectKind::Standby => {
            Guard::Area(AREA)
        }
        ObjectKind::Site => Guard::Area("sites"),
        ObjectKind::Pipeline | ObjectKind::Watch | ObjectKind::Device | ObjectKind::Topic => {
            Guard::Area("pipelines")
        }
        ObjectKind::Connector => Guard::Area("connectors"),
        ObjectKind::Session => Guard::Area("connections"),
        ObjectKind::Stream => Guard::Resource(ResourceKind::Stream),
        ObjectKind::Agent => Guard::Resource(ResourceKind::Agent),
        ObjectKind::Group
        | ObjectKind::ShareGroup
        | ObjectKind::RocketmqGroup
        | ObjectKind::Consumer => Guard::Resource(ResourceKind::Group),
        ObjectKind::Queue | ObjectKind::SharedSubscription => Guard::Resource(ResourceKind::Queue),
    }
}

/// Returns the action that changes a resource. Groups have no `alter`, because their members change them.
fn changing_action(kind: ResourceKind) -> Action {
    if kind == ResourceKind::Group { Action::Consume } else { Action::Alter }
}

/// Returns the stream of a consumer, whose grants apply too.
fn stream_of(object: &ObjectRef) -> Option<&str> {
    if object.kind == ObjectKind::Consumer { object.parent.as_deref() } else { None }
}

/// Returns the health of a reader or a queue, without the names that the caller cannot see.
pub(in crate::api::routes) fn reader_health(cx: &ApiContext, key: &ConsumerKey) -> ConsumerHealth {
    let tenant = cx.broker().tenant().api_name();
    let is_visible =
        |kind: ObjectKind, name: &str| ObjectAccess::of(cx).can_see_name(tenant, kind, name);
    node::monitor::reader_health(cx.broker(), key, is_visible)
}

/// Decides which objects the caller of a request can see and change.
pub(super) struct ObjectAccess<'a> {
    cx: &'a ApiContext,
    caller: Caller,
    /// The caller in its own tenant.
    admin: Caller,
    /// The areas that the caller can describe, as far as they were needed.
    areas: Mutex<BTreeMap<&'static str, bool>>,
}

impl<'a> ObjectAccess<'a> {
    pub(super) fn of(cx: &'a ApiContext) -> Self {
        Self {
            cx,
            caller: Caller::of(cx.client()),
            admin: cx.admin_caller(),
            areas: Mutex::default(),
        }
    }

    fn can_describe_area(&self, area: &'static str) -> bool {
        let mut areas = self.areas.lock().unwrap_or_else(PoisonError::into_inner);
        *areas.entry(area).or_insert_with(|| self.cx.can_describe(area))
    }

    /// As in the broker, the permission to use a resource includes that to describe it.
    fn can_describe(&self, kind: ResourceKind, name: &str) -> bool {
        let uses = [Action::Consume, Action::Publish, Action::Create];
        match self.caller.permissions.decide(Action::Describe, kind, name.as_bytes()) {
            Decision::Allowed => true,
            Decision::Denied => false,
            Decision::NoMatch => {
                kind != ResourceKind::Agent
                    && uses
                        .into_iter()
                        .any(|action| self.caller.allows(action, kind, name.as_bytes()))
            }
        }
    }

    fn is_in_tenant(&self, object: &ObjectRef) -> bool {
        object.tenant == self.cx.broker().tenant().api_name()
    }

    fn sees_all_of(&self, tenant: &str) -> bool {
        self.can_describe_area(AREA) && self.cx.includes_tenant(tenant)
    }

    /// Returns `true` if a deny hides the object, which overrides all other grants.
    pub(super) fn is_hidden(&self, object: &ObjectRef) -> bool {
        let is_denied = |action: Action, kind: ResourceKind, name: &str| {
            // The permissions are those of the selected tenant, and cannot decide about another one.
            if !self.is_in_tenant(object) {
                return self.caller.permissions.hides_objects();
            }
            self.caller.permissions.denies(action, kind, name.as_bytes())
        };
        let is_area_denied = |area: &str| {
            self.admin.permissions.denies(Action::Describe, ResourceKind::Admin, area.as_bytes())
        };

        let has_own_deny = match guard(object.kind) {
            Guard::Resource(kind) => is_denied(Action::Describe, kind, &object.name),
            Guard::Area(area) => {
                is_area_denied(area)
                    || (object.kind == ObjectKind::Device && is_area_denied("connections"))
                    || (object.kind == ObjectKind::Topic
                        && is_denied(Action::Consume, ResourceKind::Subject, &object.name))
            }
        };
        let has_denied_stream = stream_of(object)
            .is_some_and(|stream| is_denied(Action::Describe, ResourceKind::Stream, stream));
        has_own_deny || has_denied_stream
    }

    pub(super) fn can_see(&self, object: &ObjectRef) -> bool {
        if self.is_hidden(object) {
            return false;
        }
        if self.sees_all_of(&object.tenant) {
            return true;
        }
        let is_described = match guard(object.kind) {
            Guard::Area(area) => self.can_describe_area(area),
            Guard::Resource(kind) => self.can_describe(kind, &object.name),
        };

        // The names of a watch come from messages, which the status of a pipeline does not reveal.
        let name = object.name.as_bytes();
        let is_revealed = match (object.kind, &object.parent) {
            (ObjectKind::Device, _) => self.can_describe_area("connections"),
            (ObjectKind::Topic, _) => {
                self.caller.allows(Action::Consume, ResourceKind::Subject, name)
            }
            (ObjectKind::Consumer, Some(stream)) => self.can_describe(ResourceKind::Stream, stream),
            _ => true,
        };
        self.is_in_tenant(object) && is_described && is_revealed
    }

    pub(super) fn can_change(&self, object: &ObjectRef) -> bool {
        let is_allowed = match guard(object.kind) {
            Guard::Area(area) => self.cx.can_alter(area),
            Guard::Resource(kind) => {
                self.caller.allows(changing_action(kind), kind, object.name.as_bytes())
            }
        };
        let can_use_stream = stream_of(object).is_none_or(|stream| {
            self.caller.allows(Action::Consume, ResourceKind::Stream, stream.as_bytes())
        });
        self.is_in_tenant(object) && is_allowed && can_use_stream
    }

    /// Returns `true` if the caller can see a queue or a topic that a cause names.
    fn can_see_name(&self, tenant: &str, kind: ObjectKind, name: &str) -> bool {
        let object = ObjectRef::new(kind, tenant, name);
        if kind != ObjectKind::Stream || !self.is_in_tenant(&object) {
            return self.can_see(&object);
        }

        // A topic can be a view, whose name is a subject.
        let decision = model::render::kafka::parse(name.as_bytes()).map(|subject| {
            self.caller.permissions.decide(
                Action::Consume,
                ResourceKind::Subject,
                subject.as_bytes(),
            )
        });
        match decision {
            Ok(Decision::Denied) => false,
            Ok(Decision::Allowed) => !self.is_hidden(&object),
            Ok(Decision::NoMatch) | Err(_) => self.can_see(&object),
        }
    }

    /// Returns the alarm with only the objects and names that the caller can see, unless it can see no
    /// object.
    pub(super) fn visible_part(&self, alarm: Alarm) -> Option<Alarm> {
        let visible = alarm.problems().filter(|problem| self.can_see(&problem.object));
        let mut visible: Vec<Problem> = visible.cloned().collect();
        // Whoever sees an object with details has the grant for them, so only a deny can hide them.
        if self.admin.permissions.hides_objects() {
            visible.iter_mut().for_each(Problem::hide_details);
        }
        for problem in &mut visible {
            problem.cause.hide_names(|kind, name| self.can_see_name(&alarm.tenant, kind, name));
        }

        let sees_all = self.sees_all_of(&alarm.tenant) && visible.len() == alarm.objects.len();
        if sees_all && alarm.problems().eq(&visible) {
            return Some(alarm);
        }
        let object_count = if sees_all { alarm.object_count } else { visible.len() as u64 };
        alarm.restricted_to(visible, object_count)
    }

    /// Returns the error for a caller who cannot change an object.
    pub(super) fn denial(&self, object: &ObjectRef) -> HttpError {
        let grant = match guard(object.kind) {
            Guard::Area(area) => format!("alter admin {area}"),
            Guard::Resource(kind) => {
                format!("{} {} {}", changing_action(kind).as_str(), kind.as_str(), object.name)
            }
        };
        let of_stream = stream_of(object)
            .map_or_else(String::new, |stream| format!(" and `allow consume stream {stream}`"));
        let error = HttpError::new(
            Code::PermissionDenied,
            format!("permission denied: cannot change {object}"),
        );
        self.cx.explain(error.hint(format!("this requires the grant `allow {grant}`{of_stream}")))
    }
}
