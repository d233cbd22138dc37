//! `/alarms`: the active and the past alarms of all nodes, their acknowledgement, and silences.

mod access;

use std::sync::Arc;

use admin_api::{Alarm, AlarmFilter, AlarmKind, NewSilence, ObjectKind, ObjectRef, Silence};
use node::monitor::{Acknowledgement, TenantSuppressions};
use service::now_ms;

use self::access::ObjectAccess;
pub(super) use self::access::reader_health;
use super::prelude::*;
use crate::alarms::AlarmCollector;
use crate::suppressions::{Author, StoreError, SuppressionStore};

/// The area of `admin` grants for all alarms, and for the parts of the server.
pub(in crate::api) const AREA: &str = "alarms";

define_routes!(list, acknowledge, silences, add_silence, delete_silence);

fn collector(cx: &ApiContext) -> ApiResult<&AlarmCollector> {
    let status = cx.status();
    let (services, collector) =
        status.services().zip(status.alarms.get()).ok_or_else(HttpError::not_ready)?;
    // The caller's tenant can be newer than the last report.
    collector.forget_replaced_tenants(&services.tenants);
    Ok(collector)
}

fn store(cx: &ApiContext) -> ApiResult<&Arc<SuppressionStore>> {
    collector(cx)?.suppressions.as_ref().ok_or_else(HttpError::not_ready)
}

/// Lists the active alarms of all nodes and those of the last seven days, newest first. Without the
/// grant `describe admin alarms`, an alarm has only the objects that the caller can describe. `match`
/// applies to the kind.
#[route(get, "/alarms", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery<AlarmFilter>) -> ApiResult<Json<Page<Alarm>>> {
    let access = ObjectAccess::of(&cx);
    let log = collector(&cx)?.log.borrow();
    let paginator = Paginator::of(request.page)?;
    let after = paginator.number_after()?;
    let matching = log.alarms().filter(|alarm| {
        (after == 0 || alarm.number < after)
            && request.filter.raised.is_none_or(|raised| raised == alarm.cleared_ms.is_none())
            && paginator.matches(&alarm.kind)
    });
    let listed = matching.filter_map(|alarm| access.visible_part(log.listed_form(alarm)));
    Ok(Json(paginator.first(listed, |alarm| alarm.number.to_string())))
}

/// Acknowledges a loss or a crash, whose alarm then clears within seconds. A later one raises it again.
/// Without the grant `alter admin alarms`, it applies to the objects that the caller can change.
#[route(post, "/alarms/{id}/acknowledge", AnsweredBy::Meta, id = "The number of the alarm.")]
async fn acknowledge(cx: ApiContext, Path(id): Path<String>) -> ApiResult<StatusCode> {
    let access = ObjectAccess::of(&cx);
    let has_id = |alarm: &&Alarm| alarm.number.to_string() == id;
    let found = collector(&cx)?.log.borrow().alarms().find(has_id).cloned();
    let can_alter_all = cx.can_alter(AREA);
    let alarm = match found {
        Some(alarm) if can_alter_all => Some(alarm).filter(|it| cx.includes_tenant(&it.tenant)),
        found => found.and_then(|alarm| access.visible_part(alarm)),
    };
    let alarm = alarm.ok_or_else(|| HttpError::not_found("alarm", &id))?;

    let listed = alarm.problems().map(|problem| &problem.object);
    let objects: Vec<_> =
        listed.filter(|it| can_alter_all || access.can_change(it)).cloned().collect();
    if objects.is_empty() {
        return Err(access.denial(&alarm.objects[0].problem.object));
    }
    if !alarm.can_acknowledge {
        let text = format!("alarm {id} is no loss and no crash, so it clears when its cause ends");
        return Err(HttpError::conflict(text).hint("remove the cause, or silence the alarm"));
    }
    // An acknowledgement would also cover the losses since then, which the caller has not seen.
    if alarm.cleared_ms.is_some() {
        return Ok(StatusCode::NO_CONTENT);
    }

    let action = format!("acknowledge alarm {} of {}", alarm.kind, objects[0]);
    let covers_unlisted = can_alter_all && alarm.object_count > objects.len() as u64;
    // The clock of the node that has raised the alarm can be ahead.
    let time_ms = alarm.problems().map(|problem| problem.since_ms).fold(now_ms(), i64::max);
    let objects = if covers_unlisted { None } else { Some(objects) };
    let acknowledgement =
        Acknowledgement { kind: alarm.kind, objects, time_ms, user: cx.user().to_owned() };
    change(&cx, alarm.tenant, action, |own| own.acknowledge(acknowledgement)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the silences of the selected tenant that are in effect and that the caller can see.
fn visible_silences(cx: &ApiContext, access: &ObjectAccess<'_>) -> ApiResult<Vec<Silence>> {
    let all = store(cx)?.current();
    let own = all.tenants.get(cx.broker().tenant().api_name());
    let silences = own.into_iter().flat_map(|own| own.silences(now_ms()));
    let is_visible = |it: &&Silence| {
        access.can_see(&it.object)
            || (access.can_change(&it.object) && !access.is_hidden(&it.object))
    };
    Ok(silences.filter(is_visible).cloned().collect())
}

/// Lists the silences of the tenant's objects that the caller can describe, oldest first. `match`
/// applies to the name of the object.
#[route(get, "/alarms/silences", AnsweredBy::Meta)]
async fn silences(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Silence>>> {
    let paginator = Paginator::of(request.page)?;
    let after = paginator.number_after()?;
    let mut silences = visible_silences(&cx, &ObjectAccess::of(&cx))?;
    silences.retain(|silence| silence.id > after && paginator.matches(&silence.object.name));
    silences.sort_by_key(|silence| silence.id);
    Ok(Json(paginator.first(silences.into_iter(), |silence| silence.id.to_string())))
}

/// Keeps one object out of the alarms, for a time or until the silence is deleted. The caller needs the
/// permission to change that object, which need not exist yet.
#[route(post, "/alarms/silences", AnsweredBy::Meta)]
async fn add_silence(mut cx: ApiContext, Body(new): Body<NewSilence>) -> ApiResult<Json<Silence>> {
    let NewSilence { mut object, kind, duration_ms } = new;
    if !object.tenant.is_empty() && object.tenant != cx.broker().tenant().api_name() {
        cx.select_tenant(&object.tenant).await?;
    }
    cx.broker().tenant().api_name().clone_into(&mut object.tenant);
    object.partition = object.partition.filter(|partition| *partition > 0);

    let access = ObjectAccess::of(&cx);
    if !access.can_change(&object) {
        return Err(access.denial(&object));
    }
    check_silence(&object, kind.as_deref(), duration_ms)?;

    let created_ms = now_ms();
    let until_ms = duration_ms.map(|ms| created_ms.saturating_add_unsigned(ms));
    let period =
        duration_ms.map_or("for good".to_owned(), |ms| format!("for {} s", ms.div_ceil(1_000)));
    let action = format!("silence {} of {object} {period}", alarms_of(kind.as_deref()));
    let tenant = object.tenant.clone();
    let silence = Silence { id: 0, object, kind, until_ms, user: cx.user().to_owned(), created_ms };
    change(&cx, tenant, action, |own| own.add_silence(silence)).await.map(Json)
}

fn check_silence(
    object: &ObjectRef,
    kind: Option<&str>,
    duration_ms: Option<u64>,
) -> ApiResult<()> {
    if let Some(kind) = kind
        && AlarmKind::from_name(kind).is_none()
    {
        let error = HttpError::invalid(format!("{kind:?} is no kind of alarm"));
        return Err(error.hint("use the field `kind` of the alarm, or omit it for all kinds"));
    }
    if duration_ms == Some(0) {
        return Err(HttpError::invalid("duration_ms must be positive").hint("omit it for no end"));
    }

    let mut names = std::iter::once(&object.name).chain(&object.parent);
    if names.any(|name| name.is_empty() || name.len() > ObjectRef::NAME_BYTES_MAX) {
        let text = format!("the name of an object has 1 to {} bytes", ObjectRef::NAME_BYTES_MAX);
        return Err(HttpError::invalid(text).hint("use the name that the alarm has"));
    }
    if object.kind.has_parent() != object.parent.is_some() {
        let text = "a consumer, a replica, a device and a topic need a parent, and no other object has one";
        return Err(HttpError::invalid(text).hint("use the object that the alarm has"));
    }
    if object.partition.is_some() && object.kind != ObjectKind::Consumer {
        let text = format!("the {object} has no partition, because only a consumer has one");
        return Err(HttpError::invalid(text).hint("omit the partition"));
    }
    Ok(())
}

fn alarms_of(kind: Option<&str>) -> String {
    kind.map_or("all alarms".to_owned(), |kind| format!("alarm {kind}"))
}

/// Ends a silence.
#[route(delete, "/alarms/silences/{id}", AnsweredBy::Meta, id = "The id of the silence.")]
async fn delete_silence(cx: ApiContext, Path(id): Path<String>) -> ApiResult<StatusCode> {
    let access = ObjectAccess::of(&cx);
    let found = visible_silences(&cx, &access)?.into_iter().find(|it| it.id.to_string() == id);
    let Silence { id, object, kind, .. } =
        found.ok_or_else(|| HttpError::not_found("silence", &id))?;
    if !access.can_change(&object) {
        return Err(access.denial(&object));
    }

    let action = format!("end the silence of {} of {object}", alarms_of(kind.as_deref()));
    change(&cx, object.tenant, action, move |own| own.remove_silence(id)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Stores a change of a tenant's silences or acknowledgements, and records it in the audit log.
async fn change<T: Send + 'static>(
    cx: &ApiContext,
    tenant: String,
    action: String,
    change: impl FnOnce(&mut TenantSuppressions) -> T + Send + 'static,
) -> ApiResult<T> {
    let store = store(cx)?.clone();
    let context = &cx.services()?.running.context;
    let author =
        if cx.can_alter(AREA) { Author::Administrator } else { Author::User(cx.user().to_owned()) };
    let audited = cx.begin_audit(action);
    // The change is a task of its own, so that it ends even if the caller disconnects.
    let task = context.spawn(async move { store.change(&tenant, &author, change).await });
    let result = task.await.map_err(|_| HttpError::not_ready())?;
    audited.end(result.is_err());

    result.map_err(|error| match error {
        StoreError::Full => {
            HttpError::new(Code::Limit, "the tenant has too many silences and acknowledgements")
                .hint("delete silences that are no longer needed")
        }
        StoreError::TooManySilences => {
            HttpError::new(Code::Limit, "the tenant has too many silences")
                .hint("delete silences that are no longer needed")
        }
        StoreError::ShareExceeded => {
            HttpError::new(Code::Limit, "the user has too many silences or acknowledgements").hint(
                "delete silences that are no longer needed; an acknowledgement ends after a day",
            )
        }
        StoreError::Unavailable => {
            HttpError::new(Code::Unavailable, "the storage has not accepted the change")
                .hint("free disk space or wait for a leader, and repeat the request")
        }
    })
}
