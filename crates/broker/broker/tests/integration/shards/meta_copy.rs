//! The copy of tenants, users and bans on data shards, and logins that come from shard 0.

use std::sync::Arc;

use broker::{Ban, BanTarget, Change, Quota};
use broker_api::{
    ConnId, Login, Notice, Reply, RequestError, ShardNotice, ShardRequest, StreamRequest,
};
use security::{Grantee, Identity, User};
use storage::{Engine, LogId};

use super::cluster::{TestCluster, shard};
use crate::authorization::{log_in, put_user, stream};
use crate::harness::{TestConfig, conn, memory};
use crate::publish::{append, name};

const ADA: ConnId = ConnId { worker: 1, slot: 1, generation: 1 };

/// Adopts a connection on a shard, as its router does.
fn adopt(cluster: &mut TestCluster, on: usize, conn: ConnId, login: Login) -> Option<Reply> {
    assert!(cluster.kernels[on].on_connect(conn, 0, true));
    cluster.request(on, conn, ShardRequest::Adopt(Box::new(login)))
}

fn append_error(cluster: &mut TestCluster, on: usize, conn: ConnId) -> Option<RequestError> {
    match cluster.request(on, conn, append(name("orders"), &["x"])) {
        Some(Reply::Appended(_)) => None,
        Some(Reply::Error(error)) => Some(error),
        other => panic!("{other:?}"),
    }
}

/// Returns a cluster in which ada has logged in on shard 0 and is adopted on the host.
fn with_ada() -> (TestCluster, Login) {
    let mut cluster = TestCluster::new(1);
    cluster.declare(stream("orders"));
    put_user(cluster.meta(), "ada", &["allow publish stream orders"]);
    cluster.settle();
    assert!(matches!(log_in(cluster.meta(), ADA, "ada", "secret"), Reply::Authenticated(_)));
    let Some((_, Notice::Shard(notice))) = cluster.meta().sink.notices.pop() else { panic!() };
    let ShardNotice::Login(login) = *notice else { panic!("{notice:?}") };
    assert!(matches!(adopt(&mut cluster, 1, ADA, login.clone()), Some(Reply::Done)));
    assert_eq!(append_error(&mut cluster, 1, ADA), None);
    (cluster, login)
}

fn is_kicked(cluster: &TestCluster, on: usize, conn: ConnId) -> bool {
    cluster.kernels[on].sink.notices.contains(&(conn, Notice::Kicked))
}

#[test]
fn data_shard_serves_nobody_before_it_has_the_permissions() {
    let engines: Vec<Arc<dyn Engine>> = vec![Arc::new(memory()), Arc::new(memory())];
    let mut cluster = TestCluster::disconnected(engines, TestConfig::default);
    assert_eq!(append_error(&mut cluster, 1, conn(2)), Some(RequestError::ShardUnavailable));
    let reply = adopt(&mut cluster, 1, ADA, Login::default());
    assert!(matches!(reply, Some(Reply::Error(RequestError::ShardUnavailable))), "{reply:?}");
    cluster.heal();
    cluster.declare(stream("orders"));
    assert_eq!(append_error(&mut cluster, 1, ADA), Some(RequestError::ShardUnavailable));
    cluster.request(1, ADA, ShardRequest::Adopt(Box::default()));
    assert_eq!(append_error(&mut cluster, 1, ADA), None);
}

#[test]
fn host_names_another_host_only_for_a_write_that_needs_no_check_of_bindings() {
    let mut cluster = TestCluster::new(2);
    cluster.declare(stream("orders"));
    put_user(cluster.meta(), "ada", &["allow publish stream orders", "deny publish queue audit"]);
    cluster.settle();
    log_in(cluster.meta(), ADA, "ada", "secret");
    let Some((_, Notice::Shard(notice))) = cluster.meta().sink.notices.pop() else { panic!() };
    let ShardNotice::Login(login) = *notice else { panic!("{notice:?}") };
    adopt(&mut cluster, 2, ADA, login);
    let reply = cluster.request(2, ADA, append(name("orders"), &["x"]));
    assert!(matches!(reply, Some(Reply::Moved(None, _))), "{reply:?}");
    cluster.request(2, ADA, ShardRequest::PublishDirectly);
    let reply = cluster.request(2, ADA, append(name("orders"), &["x"]));
    assert!(matches!(reply, Some(Reply::Moved(Some(_), _))), "{reply:?}");
}

#[test]
fn revoked_grant_applies_on_a_data_shard_and_the_denial_is_audited_on_shard_0() {
    let (mut cluster, _) = with_ada();
    put_user(cluster.meta(), "ada", &[]);
    let (sender, applied) = std::sync::mpsc::channel();
    cluster.meta().inner.after_shards_applied(move |all| sender.send(all).unwrap());
    assert!(applied.try_recv().is_err());
    cluster.settle();
    assert_eq!(applied.try_recv(), Ok(true));
    assert_eq!(append_error(&mut cluster, 1, ADA), Some(RequestError::PermissionDenied));
    let audit = cluster.meta().inner.audit(0, 100);
    assert!(
        audit.iter().any(|entry| entry.user == "ada" && entry.action.contains("orders")),
        "{audit:?}"
    );
}

#[test]
fn user_that_was_removed_during_an_outage_is_kicked_afterwards() {
    let (mut cluster, login) = with_ada();
    cluster.isolate(1);
    cluster.meta().inner.change_policy(Change::RemoveUser("ada".into()), "root", 1).unwrap();
    cluster.heal();
    assert!(is_kicked(&cluster, 1, ADA));
    cluster.restart(1);
    adopt(&mut cluster, 1, ADA, login);
    assert_eq!(append_error(&mut cluster, 1, ADA), Some(RequestError::PermissionDenied));
}

#[test]
fn ban_applies_on_a_data_shard_until_it_ends() {
    let (mut cluster, login) = with_ada();
    let who = BanTarget::User("ada".into());
    let ban = Ban { who: who.clone(), until_ms: None, reason: String::new() };
    cluster.meta().inner.ban(ban, "root", 1).unwrap();
    cluster.settle();
    assert!(is_kicked(&cluster, 1, ADA));
    assert!(matches!(adopt(&mut cluster, 1, conn(3), login.clone()), Some(Reply::Error(_))));
    cluster.meta().inner.unban(&who, "root", 1).unwrap();
    cluster.settle();
    assert!(matches!(adopt(&mut cluster, 1, conn(5), login), Some(Reply::Done)));
}

#[test]
fn shard_channel_of_an_older_epoch_is_refused_even_after_a_restart() {
    let mut cluster = TestCluster::new(1);
    cluster.restart(0);
    cluster.heal();
    cluster.restart(1);
    let (_, reply) = cluster.open_end(1, 0, false, 1);
    assert!(matches!(reply, Reply::Error(RequestError::Fenced)), "{reply:?}");
}

/// Creates the tenant acme with a stream of two partitions. Ada is connected to every shard.
fn with_tenant(home: usize) -> TestCluster {
    let mut cluster = TestCluster::new(2);
    cluster.meta().tenants.create_on("acme", shard(home)).unwrap();
    let grants = vec!["allow all stream **".parse().unwrap()];
    let user = User { tenant: "acme".into(), grants, ..User::new("ada") };
    cluster.meta().inner.change_policy(Change::PutUser(user), "root", 1).unwrap();
    cluster.settle();
    for index in 0..=3 {
        let login =
            Login { tenant: 1, identity: Some(Identity::builtin("ada")), ..Login::default() };
        assert!(matches!(adopt(&mut cluster, index, ADA, login), Some(Reply::Done)));
    }
    let declaration = broker_api::StreamDeclaration { partitions: 2, ..stream("orders") };
    let reply = cluster.request(home, ADA, StreamRequest::Declare(Box::new(declaration)));
    assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
    cluster
}

#[test]
fn tenant_with_its_home_on_a_data_shard_spreads_its_streams() {
    let mut cluster = with_tenant(1);
    assert_eq!(cluster.kernels[2].tenants.home_of(&"acme".into()), Some(shard(1)));
    let reply = cluster.request(cluster.meta_index(), ADA, append(name("orders"), &["x"]));
    assert!(matches!(reply, Some(Reply::Moved(None, _))), "{reply:?}");
    assert_eq!(append_error(&mut cluster, 2, ADA), None);
    let partitions: Vec<_> =
        cluster.kernels.iter().map(|kernel| kernel.tenants.stored_partitions()).collect();
    assert_eq!(partitions, [0, 1, 1, 0]);
}

#[test]
fn storage_quota_of_a_tenant_counts_and_blocks_remote_partitions() {
    let mut cluster = with_tenant(0);
    let quota = Quota { stored_bytes: Some(10), ..Quota::default() };
    let change = Change::PutQuota(Grantee::Tenant("acme".to_owned()), quota);
    cluster.meta().inner.change_policy(change, "root", 1).unwrap();
    assert_eq!(append_error(&mut cluster, 1, ADA), None);
    cluster.advance_seconds(3);
    assert_eq!(append_error(&mut cluster, 1, ADA), Some(RequestError::ResourceExhausted));
}

#[test]
fn tenant_that_was_replaced_during_an_outage_loses_its_data() {
    let mut cluster = with_tenant(0);
    let logs = |cluster: &TestCluster| {
        let engine = storage::TenantEngine::new(cluster.kernels[2].engine.clone(), 1);
        (1..100).filter(|log| engine.bounds(LogId(*log)).is_some()).count()
    };
    assert_eq!(logs(&cluster), 6);
    cluster.isolate(2);
    cluster.meta().inner.change_policy(Change::RemoveUser("ada".into()), "root", 1).unwrap();
    cluster.meta().tenants.remove("acme").unwrap();
    cluster.settle();
    [0, 1, 3].into_iter().for_each(|index| cluster.kernels[index].disconnect(ADA));
    assert!(cluster.meta().tenants.clear_removed().unwrap());
    cluster.meta().tenants.create_on("acme", shard(2)).unwrap();
    cluster.heal();
    assert!(is_kicked(&cluster, 2, ADA));
    cluster.kernels[2].disconnect(ADA);
    cluster.advance_seconds(2);
    assert_eq!(
        (logs(&cluster), cluster.kernels[2].tenants.home_of(&"acme".into())),
        (0, Some(shard(2)))
    );
}
