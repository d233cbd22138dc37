//! What the compiled permissions of a tenant's clients have in common: the filters of its streams,
//! the subjects of its copies, the rules of large users and roles, and the count of their memory.

use std::any::Any;
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::{Arc, Mutex, Weak};

use crate::copies::CopySubjects;
use crate::memory::{Charge, MemoryCounter};
use crate::pattern::Glob;
use crate::rule::Rule;
use crate::{Actions, Effect, Permissions, ResourceKind, Symbol, TenantName};

/// The user or role from which rules were compiled. A policy replaces it whenever it changes.
pub(crate) type Origin = Weak<dyn Any + Send + Sync>;

/// The state that [`crate::AccessPolicy::compile_with`] keeps for one tenant.
#[derive(Debug)]
pub struct PermissionsCompiler {
    tenant: TenantName,
    to_subject: fn(&[u8]) -> Vec<u8>,
    /// The filters of the streams that capture other subjects than that of their name.
    captures: BTreeMap<Vec<u8>, Arc<[Glob]>>,
    pub(crate) copies: CopySubjects,
    /// The number of changes of `captures` and `copies`.
    generation: u64,
    shared: Mutex<SharedRules>,
    memory: MemoryCounter,
}

#[derive(Debug)]
struct SharedRules {
    by_source: HashMap<(String, Effect), SharedEntry>,
    /// The number of entries at which the unused ones are removed.
    sweep_at: usize,
}

#[derive(Debug)]
struct SharedEntry {
    origin: Origin,
    generation: u64,
    rules: Weak<Permissions>,
}

impl PermissionsCompiler {
    /// Creates the compiler of a tenant. A stream name stands
    /// for the subject with the same tokens, and `to_subject` converts the text of one token.
    pub fn new(tenant: &TenantName, to_subject: fn(&[u8]) -> Vec<u8>) -> Self {
        Self {
            tenant: tenant.clone(),
            to_subject,
            captures: BTreeMap::new(),
            copies: CopySubjects::default(),
            generation: 0,
            shared: Mutex::new(SharedRules { by_source: HashMap::new(), sweep_at: 0 }),
            memory: MemoryCounter::default(),
        }
    }

    pub(crate) fn tenant(&self) -> &TenantName {
        &self.tenant
    }

    /// Sets the filters of a stream, to which the denies for that stream extend (ADR 38). An empty list
    /// removes the stream. Returns `false` if nothing has changed.
    pub fn set_captures(&mut self, stream: &[u8], filters: &[Vec<Symbol>]) -> bool {
        let separator = ResourceKind::Subject.separator();
        let globs: Arc<[Glob]> =
            filters.iter().map(|filter| Glob::of_filter(filter, separator)).collect();
        let is_unchanged = match self.captures.get(stream) {
            Some(known) => *known == globs,
            None => globs.is_empty(),
        };
        if is_unchanged {
            return false;
        }

        if globs.is_empty() {
            self.captures.remove(stream);
        } else {
            self.captures.insert(stream.to_vec(), globs);
        }
        self.generation += 1;
        true
    }

    /// Extends the denies for consuming `origin` to the subject `copies`, to which the server copies
    /// its messages (ADR 161). Returns `false` if nothing has changed.
    pub fn add_origin(&mut self, copies: &[Symbol], origin: &crate::Origin) -> bool {
        let is_new = self.copies.add(copies, origin);
        self.generation += u64::from(is_new);
        is_new
    }

    /// Returns the number of origins that [`Self::add_origin`] has added for a subject.
    pub fn origin_count(&self, copies: &[Symbol]) -> usize {
        self.copies.origin_count(copies)
    }

    /// Estimates the memory of all origins in bytes, which [`Self::memory`] does not include.
    pub fn origins_memory(&self) -> usize {
        self.copies.memory()
    }

    /// Estimates the memory of all permissions from this compiler that are still in use, in bytes.
    pub fn memory(&self) -> usize {
        self.memory.bytes()
    }

    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        self.memory.charge(bytes)
    }

    /// Returns one deny for subjects for each deny for streams (ADR 38). It covers the streams'
    /// names, converted to subjects, and the filters by which those streams capture messages.
    pub(crate) fn implied_denies(&self, stream_denies: &[Rule]) -> Vec<Rule> {
        // Each stream is added at most once for each action, however many grants name it.
        let mut denied = HashMap::<&[u8], Actions>::new();
        let mut implied = Vec::new();
        for Rule { grant, actions, glob, source, .. } in stream_denies {
            let subjects = glob.converted(ResourceKind::Subject.separator(), self.to_subject);
            let mut rule = Rule::new(grant, *actions, subjects, source);

            // Add the filters of the matching streams, unless the rule already denies all subjects.
            if !rule.glob.is_everything() {
                for (name, filters) in self.captures_of(glob) {
                    let known = denied.entry(name).or_default();
                    if actions.iter().any(|action| !known.has(action)) {
                        *known = known.with(actions.iter());
                        rule.captured.push(filters.clone());
                    }
                }
            }
            implied.push(rule);
        }
        implied
    }

    /// Returns the names and filters of the streams that a glob matches.
    fn captures_of<'a>(&'a self, glob: &Glob) -> impl Iterator<Item = (&'a [u8], &'a Arc<[Glob]>)> {
        let from = (Bound::Included(glob.prefix()), Bound::Unbounded);
        let streams = self.captures.range::<[u8], _>(from).map(|(name, globs)| (&name[..], globs));
        streams
            .take_while(move |(name, _)| name.starts_with(glob.prefix()))
            .filter(move |(name, _)| glob.matches(name))
    }

    /// Returns the compiled allows or denies of the user or role `source`, from a cache that its
    /// clients share. `origin` points to the stored user or role, and identifies its version.
    ///
    /// `compile` runs if the entry is missing or outdated. If it produces the same rules as before,
    /// the old allocation is kept.
    pub(crate) fn shared(
        &self,
        source: &str,
        effect: Effect,
        origin: Origin,
        compile: impl FnOnce() -> Permissions,
    ) -> Arc<Permissions> {
        let shared = &mut *self.shared.lock().expect("lock is not poisoned");
        let key = (source.to_owned(), effect);
        // The generation changes with the streams. Use a constant for allows, because only denies
        // depend on the streams.
        let generation = if effect == Effect::Deny { self.generation } else { 0 };
        let entry = shared.by_source.get(&key);
        let is_current = entry
            .is_some_and(|entry| entry.origin.ptr_eq(&origin) && entry.generation == generation);

        let rules = match entry.and_then(|entry| entry.rules.upgrade()) {
            Some(cached) if is_current => return cached,
            Some(cached) => {
                let compiled = compile();
                if *cached == compiled { cached } else { Arc::new(compiled) }
            }
            None => Arc::new(compile()),
        };

        // Remove the entries that no client uses. Do so only when the map has doubled, so that the
        // amortized cost is constant.
        if shared.by_source.len() >= shared.sweep_at {
            shared.by_source.retain(|_, entry| entry.rules.strong_count() > 0);
            shared.sweep_at = 2 * shared.by_source.len() + 16;
        }

        let entry = SharedEntry { origin, generation, rules: Arc::downgrade(&rules) };
        shared.by_source.insert(key, entry);
        rules
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AccessPolicy, Action, Grant, Identity, Role, User};

    fn grants(count: usize, text: impl Fn(usize) -> String) -> Vec<Grant> {
        (0..count).map(|number| text(number).parse().expect("a grant")).collect()
    }

    /// Returns a policy in which the users `0` to `99` have a role with these grants.
    fn fleet(grants: Vec<Grant>) -> AccessPolicy {
        let mut policy = AccessPolicy::default();
        policy.put_role(Role { name: "fleet".to_owned(), grants }).expect("room");
        for number in 0..100 {
            let user = User { roles: vec!["fleet".to_owned()], ..User::new(&number.to_string()) };
            policy.put_user(user).expect("room");
        }
        policy
    }

    fn compiler() -> PermissionsCompiler {
        PermissionsCompiler::new(&TenantName::DEFAULT, <[u8]>::to_vec)
    }

    fn log_in(policy: &AccessPolicy, compiler: &PermissionsCompiler, user: usize) -> Permissions {
        policy.compile_with(compiler, &Identity::builtin(&user.to_string()), b"pump", None)
    }

    fn can_publish(permissions: &Permissions, subject: &str) -> bool {
        permissions.allows(Action::Publish, ResourceKind::Subject, subject.as_bytes())
    }

    #[test]
    fn users_share_the_rules_of_a_large_role_and_keep_their_variables() {
        let mut all = grants(1_000, |number| format!("allow publish subject a/{number}/**"));
        all.extend(grants(1, |_| "deny publish subject a/7/${user}/${client}".to_owned()));
        let policy = fleet(all);
        let compiler = compiler();

        let first = log_in(&policy, &compiler, 0);
        let of_one = compiler.memory();
        let others: Vec<_> = (1..100).map(|user| log_in(&policy, &compiler, user)).collect();
        assert!(of_one > 100_000 && compiler.memory() < 2 * of_one);
        assert!(!can_publish(&first, "a/7/0/pump") && can_publish(&others[0], "a/7/0/pump"));

        drop((first, others));
        assert_eq!(compiler.memory(), 0);
    }

    #[test]
    fn shared_rules_follow_their_role() {
        let denies = |prefix| grants(100, |it| format!("deny publish subject {prefix}/{it}"));
        let compiler = compiler();
        let before = log_in(&fleet(denies("a")), &compiler, 0);
        assert_eq!(log_in(&fleet(denies("a")), &compiler, 0), before);

        let after = log_in(&fleet(denies("b")), &compiler, 0);
        assert!(after.denies(Action::Publish, ResourceKind::Subject, b"b/1") && after != before);
    }

    #[test]
    fn shared_denies_follow_the_streams_and_reach_other_nodes() {
        let mut all = grants(100, |number| format!("deny as {number} publish stream pay**"));
        all.extend(grants(1, |_| "allow publish subject **".to_owned()));
        let policy = fleet(all);
        let mut compiler = compiler();
        let before = log_in(&policy, &compiler, 0);
        let of_rules = compiler.memory();
        assert!(can_publish(&before, "salary/999"));

        let filter = |number| format!("salary/{number}").bytes().map(Symbol::Byte).collect();
        assert!(compiler.set_captures(b"payroll", &(0..1_000).map(filter).collect::<Vec<_>>()));
        let after = log_in(&policy, &compiler, 0);
        assert!(compiler.memory() < 3 * of_rules, "no grant copies the filters");

        let decoded = wire::decode::<Permissions>(&wire::encode(&after)).expect("valid");
        for permissions in [&after, &decoded] {
            assert!(!can_publish(permissions, "salary/999") && can_publish(permissions, "other"));
        }
    }

    #[test]
    fn denied_streams_of_a_named_tenant_deny_the_names_that_are_too_costly_to_check() {
        let all = ["deny publish stream pay**", "allow publish subject **"];
        let policy = fleet(grants(2, |number| all[number].to_owned()));
        let filter = |number| {
            let rest = format!("/{number}").into_bytes().into_iter().map(Symbol::Byte);
            [Symbol::One].into_iter().chain(rest).collect()
        };
        let filters: Vec<Vec<Symbol>> = (0..1_000).map(filter).collect();
        let long = format!("{}/x", "a".repeat(250));

        for (tenant, is_long_allowed) in [("", true), ("acme", false)] {
            let mut compiler = PermissionsCompiler::new(&tenant.into(), <[u8]>::to_vec);
            compiler.set_captures(b"payroll", &filters);
            let permissions = log_in(&policy, &compiler, 0);

            assert!(can_publish(&permissions, "a/x") && !can_publish(&permissions, "a/999"));
            assert_eq!(can_publish(&permissions, &long), is_long_allowed);
        }
    }

    #[test]
    fn name_that_is_too_long_is_never_allowed_by_the_limit() {
        let long = format!("a/{}", "b".repeat(4_000));
        let filter: Vec<_> = long.bytes().map(Symbol::Byte).collect();
        let with = |effect: &str, count, more: &str| {
            let mut all = grants(count, |it| format!("{effect} all subject a/*b{it}*"));
            all.extend(grants(1, |_| more.to_owned()));
            log_in(&fleet(all), &compiler(), 0)
        };

        assert!(can_publish(&with("deny", 2, "allow all subject **"), &long));
        let denied = with("deny", 50, "allow all subject **");
        assert!(can_publish(&denied, &long[..256]) && !can_publish(&denied, &long));
        assert!(denied.denies(Action::Publish, ResourceKind::Subject, long.as_bytes()));
        assert!(denied.overlapping_deny(Action::Publish, &filter, |_| false).is_some());
        assert_eq!(denied.steps_per_byte(ResourceKind::Subject), 50 * 9);
        assert!(can_publish(&denied, &long[2..]), "no deny has this prefix");

        assert!(!can_publish(&with("allow", 50, "allow all subject a/*"), &long));
        assert!(can_publish(&with("allow", 50, "allow all subject a/**"), &long));
    }
}
