//! Converts the permissions of a NATS user to grants, and expands the templates of signing keys.

use model::render;
use security::{
    Action, Actions, Effect, Grant, Pattern, QueuePermission, ResourceKind, ResponsePermission,
};

use super::account::Account;
use super::claims::{Jwt, PermissionClaims, ResponseClaims, SubjectLists, limit};

/// Maximum number of subjects in one list of a NATS user's permissions, after templates are expanded.
const SUBJECTS_MAX: usize = 4096;
/// The time within which a request can be answered unless the JWT says otherwise.
const DEFAULT_RESPONSE_TTL_MS: i64 = 120_000;
/// The subjects of a server's own JetStream, which a leaf node reaches only through its domain.
const LOCAL_PREFIXES: [&str; 3] = ["$JS.API.", "$KV.", "$OBJ."];
/// The permission for the responses to other accounts in nats-server, and the grant that it stands
/// for here, where imports have their reply subjects in inboxes.
const IMPORT_REPLIES: &str = "_R_.>";
const IMPORT_REPLIES_GRANT: &str = "allow publish subject _INBOX/_R_*/**";

/// One direction of a user's permissions, in NATS spelling.
#[derive(Debug)]
struct Direction {
    /// `None` allows all subjects. An empty list allows none.
    allow: Option<Vec<String>>,
    deny: Vec<String>,
}

/// The permissions of a user.
#[derive(Debug)]
pub(super) struct UserPermissions {
    publish: Direction,
    subscribe: Direction,
    pub(super) responses: Option<ResponsePermission>,
}

impl UserPermissions {
    pub(super) fn new(claims: PermissionClaims) -> Self {
        let responses = claims.responses.map(|ResponseClaims { max, ttl }| ResponsePermission {
            max_messages: limit(max).map(|max| max.max(1)),
            // The claim is in nanoseconds, and a negative one means no limit.
            ttl_ms: match ttl {
                0 => Some(DEFAULT_RESPONSE_TTL_MS),
                1.. => Some(ttl / 1_000_000),
                _ => None,
            },
        });

        let direction = |SubjectLists { allow, deny }| Direction {
            allow: if allow.is_empty() { None } else { Some(allow) },
            deny,
        };
        let mut publish = direction(claims.publish);
        // A responder without an allow list can publish nothing but its responses.
        if responses.is_some() && publish.allow.is_none() {
            publish.allow = Some(Vec::new());
        }
        Self { publish, subscribe: direction(claims.subscribe), responses }
    }

    /// Replaces the functions of a template, such as `{{name()}}`. An allowed subject that lacks a
    /// value is left out, and a denied one is an error.
    pub(super) fn expand(&mut self, user: &Jwt, account: &Account) -> Result<(), String> {
        for Direction { allow, deny } in [&mut self.publish, &mut self.subscribe] {
            if let Some(allow) = allow {
                expand_list(allow, Effect::Allow, user, account)?;
            }
            expand_list(deny, Effect::Deny, user, account)?;
        }
        Ok(())
    }

    /// Applies the permissions for `$JS.<domain>.API` to the subjects that this prefix stands for,
    /// because the broker authorizes a leaf node's request after the prefix is replaced.
    ///
    /// An item such as `*.API.>` also matches these subjects, so the result can allow too much. The
    /// session of the link therefore checks the subject with its prefix too.
    pub(super) fn resolve_domain(&mut self, domain: &str) {
        let Direction { allow, deny } = &mut self.publish;
        for list in allow.iter_mut().chain([deny]) {
            // A leaf node reaches JetStream only through the domain, so drop the entries that name
            // its subjects without one.
            list.retain(|entry| !LOCAL_PREFIXES.iter().any(|prefix| entry.starts_with(prefix)));

            let api_suffixes = list.iter().filter_map(|entry| after_domain(entry, domain));
            let mut resolved = Vec::new();
            for api_suffix in api_suffixes {
                resolved.push(format!("$JS.API.{api_suffix}"));
                resolved.extend(Self::store_subjects(api_suffix));
            }
            list.extend(resolved);
        }
    }

    /// Returns the subjects of key-value and object stores that `$JS.<domain>.API.<api_suffix>`
    /// stands for. The suffix `$KV.x` gives `$KV.x`, and `*.x` gives both `$KV.x` and `$OBJ.x`.
    fn store_subjects(api_suffix: &str) -> Vec<String> {
        let (first, tail) = match api_suffix.split_once('.') {
            Some(parts) => parts,
            None if api_suffix == ">" => ("*", ">"),
            None => return Vec::new(),
        };
        let stores = ["$KV", "$OBJ"].into_iter().filter(|store| first == *store || first == "*");
        stores.map(|store| format!("{store}.{tail}")).collect()
    }

    /// Returns `true` if publishing is unrestricted, or an allowed subject names edge sync. That writes
    /// to streams without the JetStream API, so a wildcard must not let it evade the API's permissions.
    fn allows_sync(&self) -> bool {
        let Direction { allow, deny } = &self.publish;
        let Some(allow) = allow else { return deny.is_empty() };
        allow.iter().any(|entry| entry.starts_with("$SYNC.") || (entry == ">" && deny.is_empty()))
    }

    /// Returns the grants, and the permissions that name queue groups.
    pub(super) fn to_grants(
        &self,
        has_jetstream: bool,
    ) -> Result<(Vec<Grant>, Vec<QueuePermission>), String> {
        let mut grants = resource_grants(has_jetstream);
        if self.publish.allow.iter().flatten().any(|entry| entry == IMPORT_REPLIES) {
            grants.extend(IMPORT_REPLIES_GRANT.parse::<Grant>().ok());
        }

        // Without an allow list, NATS allows every subject.
        let everything = vec![">".to_owned()];
        // Edge sites write to streams through `$SYNC.>`, which bypasses the JetStream API.
        let may_sync = has_jetstream && self.allows_sync();
        let denied_sync = if may_sync { Vec::new() } else { vec!["$SYNC.>".to_owned()] };
        let lists = [
            (Effect::Allow, Action::Publish, self.publish.allow.as_ref().unwrap_or(&everything)),
            (Effect::Deny, Action::Publish, &self.publish.deny),
            (Effect::Deny, Action::Publish, &denied_sync),
            (Effect::Allow, Action::Consume, self.subscribe.allow.as_ref().unwrap_or(&everything)),
            (Effect::Deny, Action::Consume, &self.subscribe.deny),
        ];

        let mut queue_permissions = Vec::new();
        for (effect, action, list) in lists {
            check_count(list.len())?;
            for entry in list {
                match convert_entry(effect, action, entry) {
                    Some(ConvertedEntry::Subject(grant)) => grants.push(grant),
                    Some(ConvertedEntry::QueueGroup(permission)) => {
                        queue_permissions.push(permission)
                    }
                    None => {
                        return Err(format!("the permission {entry:?} is not valid or too long"));
                    }
                }
            }
        }
        Ok((grants, queue_permissions))
    }
}

/// Returns grants that allow everything on streams and similar resources. As in nats-server, only
/// the permission for the subject of a request then decides what a user can do with them.
fn resource_grants(has_jetstream: bool) -> Vec<Grant> {
    use ResourceKind::{Agent, Group, Mailbox, Stream};

    let allow_all =
        |kind: ResourceKind| grant(Effect::Allow, kind.actions(), kind, Pattern::everything());
    let mut grants = Vec::from([Stream, Group].map(allow_all));
    // Mailboxes and agents store messages, which an account without JetStream must not do.
    if has_jetstream {
        grants.extend([Mailbox, Agent].map(allow_all));
    }
    grants
}

/// What one entry of an allow or deny list stands for.
enum ConvertedEntry {
    Subject(Grant),
    QueueGroup(QueuePermission),
}

/// Converts an entry such as `orders.>` or `orders.> workers`. Returns `None` if it is invalid.
fn convert_entry(effect: Effect, action: Action, entry: &str) -> Option<ConvertedEntry> {
    use ResourceKind::{Group, Subject};

    let (subject, queue) = split_queue(entry);
    let actions = Actions::of([action]);
    let subjects = grant(effect, actions, Subject, pattern(subject, Subject)?);
    let Some(queue) = queue else { return Some(ConvertedEntry::Subject(subjects)) };

    // Only a subscription can have a queue group.
    if action != Action::Consume {
        return None;
    }
    let groups = grant(effect, actions, Group, pattern(queue, Group)?);
    Some(ConvertedEntry::QueueGroup(QueuePermission { subjects, groups }))
}

fn grant(effect: Effect, actions: Actions, kind: ResourceKind, pattern: Pattern) -> Grant {
    Grant {
        effect,
        actions,
        kind,
        pattern,
        network: None,
        tenant: None,
        unless_key: None,
        label: None,
    }
}

fn check_count(count: usize) -> Result<(), String> {
    match count <= SUBJECTS_MAX {
        true => Ok(()),
        false => Err(format!("a list of its permissions has more than {SUBJECTS_MAX} subjects")),
    }
}

/// Splits a permission into its subject and its queue group.
fn split_queue(entry: &str) -> (&str, Option<&str>) {
    entry.split_once(' ').map_or((entry, None), |(subject, queue)| (subject, Some(queue)))
}

fn is_valid(entry: &str) -> bool {
    let (subject, queue) = split_queue(entry);
    pattern(subject, ResourceKind::Subject).is_some()
        && queue.is_none_or(|queue| pattern(queue, ResourceKind::Group).is_some())
}

/// Converts a name with the wildcards of NATS to the pattern of a subject or of a queue group.
/// Returns `None` if the name is invalid.
fn pattern(name: &str, kind: ResourceKind) -> Option<Pattern> {
    let mut text = String::new();
    let mut tokens = name.split('.').peekable();
    while let Some(token) = tokens.next() {
        if !text.is_empty() {
            // `a.>` does not match `a` itself, but a pattern that ends with `**` would. An escaped
            // separator before the `**` requires at least one more token.
            if token == ">" {
                text.push('\\');
            }
            text.push(kind.separator().into());
        }

        match token {
            "*" => text.push('*'),
            ">" if tokens.peek().is_none() => text.push_str("**"),
            _ => {
                let subject = render::nats::parse(token.as_bytes()).ok()?;
                let canonical = std::str::from_utf8(subject.as_bytes()).ok()?;
                let literal = if kind == ResourceKind::Subject { canonical } else { token };
                text.push_str(&Pattern::literal(literal).ok()?.to_string());
            }
        }
    }

    text.parse().ok()
}

/// Returns the part of a permission that applies after `$JS.<domain>.API.`.
fn after_domain<'a>(entry: &'a str, domain: &str) -> Option<&'a str> {
    ["$JS", domain, "API"].into_iter().try_fold(entry, |rest, expected| {
        match rest.split_once('.') {
            Some((token, rest)) if token == expected || token == "*" => Some(rest),
            Some(_) | None => (rest == ">").then_some(rest),
        }
    })
}

/// Replaces each template in an allow list or a deny list by its valid entries.
fn expand_list(
    list: &mut Vec<String>,
    effect: Effect,
    user: &Jwt,
    account: &Account,
) -> Result<(), String> {
    for template in std::mem::take(list) {
        let entries = expand(&template, user, account)?;
        let count = entries.len();
        let valid: Vec<_> = entries.into_iter().filter(|entry| is_valid(entry)).collect();
        let lacks_value = count == 0 || valid.len() < count;
        if effect == Effect::Deny && lacks_value {
            return Err(format!("the denied subject {template:?} has no valid value"));
        }

        list.extend(valid);
        check_count(list.len())?;
    }
    Ok(())
}

/// Returns one entry for each combination of the values of a template's functions.
fn expand(template: &str, user: &Jwt, account: &Account) -> Result<Vec<String>, String> {
    let mut entries = vec![String::new()];
    let mut rest = template;
    while let Some((before, open)) = rest.split_once("{{")
        && let Some((function, after)) = open.split_once("}}")
    {
        let values = values_of(&function.trim().to_lowercase(), user, account)
            .ok_or_else(|| format!("the template {template:?} has an unknown function"))?;
        check_count(entries.len().saturating_mul(values.len()))?;

        // A value must not add a queue group. A tab makes the entry invalid instead.
        let values: Vec<_> = values.into_iter().map(|value| value.replace(' ', "\t")).collect();
        let with_values = |entry: &String| -> Vec<_> {
            values.iter().map(|value| format!("{entry}{before}{value}")).collect()
        };
        entries = entries.iter().flat_map(with_values).collect();
        rest = after;
    }
    Ok(entries.into_iter().map(|entry| entry + rest).collect())
}

/// Returns the values of a function such as `tag(team)`, or `None` if it is unknown.
fn values_of<'a>(function: &str, user: &'a Jwt, account: &'a Account) -> Option<Vec<&'a str>> {
    let (name, argument) = function.strip_suffix(')')?.split_once('(')?;
    let tagged = |tags: &'a [String]| -> Vec<&'a str> {
        tags.iter().filter_map(|tag| tag.strip_prefix(argument)?.strip_prefix(':')).collect()
    };
    Some(match (name, argument) {
        ("name", "") => vec![user.name.as_str()],
        ("subject", "") => vec![user.subject.as_str()],
        ("account-name", "") => vec![account.name.as_str()],
        ("account-subject", "") => vec![account.key.as_str()],
        ("tag", _) => tagged(&user.tags),
        ("account-tag", _) => tagged(&account.tags),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_becomes_a_pattern_with_the_same_matches() {
        let cases = [
            ("a.*.>", Some("a/*\\/**")),
            (">", Some("**")),
            ("$JS.API.a*", Some("\\$JS/API/a\\*")),
            ("a/b.${user}", Some("a%2Fb/\\${user}")),
            ("a.>.b", None),
            ("a..b", None),
            ("", None),
        ];
        for (subject, expected) in cases {
            let found = pattern(subject, ResourceKind::Subject).map(String::from);
            assert_eq!(found.as_deref(), expected, "{subject}");
        }
    }

    #[test]
    fn wildcard_allows_edge_sync_only_if_publishing_is_unrestricted() {
        let cases: [(&[&str], &[&str], bool); 6] = [
            (&[], &[], true),
            (&[">"], &[], true),
            (&["$SYNC.>"], &["$JS.>"], true),
            (&[], &["$JS.>"], false),
            (&[">"], &["$JS.>"], false),
            (&["*.REQUEST"], &[], false),
        ];
        for (allow, deny, expected) in cases {
            let list = |entries: &[&str]| entries.iter().copied().map(String::from).collect();
            let publish = SubjectLists { allow: list(allow), deny: list(deny) };
            let claims = PermissionClaims { publish, ..PermissionClaims::default() };
            assert_eq!(UserPermissions::new(claims).allows_sync(), expected, "{allow:?} {deny:?}");
        }
    }

    #[test]
    fn permissions_for_the_domain_replace_those_for_local_subjects() {
        let entries = ["$JS.hub.API.INFO", "$JS.*.API.$KV.b.>", "$JS.edge.API.>", "$KV.>"];
        let publish = SubjectLists { allow: entries.map(String::from).into(), deny: Vec::new() };
        let mut permissions =
            UserPermissions::new(PermissionClaims { publish, ..PermissionClaims::default() });
        permissions.resolve_domain("hub");
        let allowed = permissions.publish.allow.unwrap();
        assert_eq!(allowed[..3], entries[..3]);
        assert_eq!(allowed[3..], ["$JS.API.INFO", "$JS.API.$KV.b.>", "$KV.b.>"]);
    }
}
