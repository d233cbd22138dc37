//! The definitions that `amqp.load_definitions` imports at startup (ADR 128).
//!
//! A cluster imports them in *parts*. It marks a part as done by storing the *digest* of the files
//! under that part's name, so that the next leader skips it unless the files have changed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broker::Tenants;
use bytes::Bytes;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::time::{sleep, timeout};

use crate::api::management;
use crate::blocking::spawn_blocking;
use crate::{ClusterFront, ServerStatus};

/// Maximum number of times that a leader tries an import, and the pause between two attempts. The
/// home shard of a virtual host can be without a leader for a while.
const ATTEMPTS: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which clients wait for the definitions while a data shard is unavailable.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The parts of the definitions, in the order of their import. A cluster stores a digest for each.
/// It imports the first two only once, however often it repeats the last, because an operator can have
/// deleted a user, changed a password or revoked a permission in the meantime.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Users,
    Permissions,
    Resources,
}

impl Part {
    fn of(section: &str) -> Self {
        match section {
            "users" => Self::Users,
            "permissions" | "topic_permissions" => Self::Permissions,
            _ => Self::Resources,
        }
    }

    /// Returns the name of the stored digest. That of the resources stands for all parts.
    fn digest_name(self) -> &'static str {
        match self {
            Self::Users => "definitions-users",
            Self::Permissions => "definitions-permissions",
            Self::Resources => "definitions",
        }
    }

    /// Returns `true` if the shards that the part needs work. A permission needs its virtual host.
    fn is_available(self, front: &ClusterFront) -> bool {
        has_quorum(front) && (self == Self::Users || reaches_data_shards(front))
    }
}

/// How far the import of one part has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PartState {
    Untried,
    /// The last attempt had this number of rejections, which may be temporary.
    Retry {
        rejected: usize,
    },
    /// Two attempts in a row had the same number of rejections, although the shards work.
    PermanentRejections,
    Complete,
}

impl PartState {
    fn needs_attempt(self) -> bool {
        matches!(self, Self::Untried | Self::Retry { .. })
    }
}

/// The text of RabbitMQ's definitions files.
#[derive(Clone, Debug)]
pub struct Definitions(Arc<[(PathBuf, Vec<u8>)]>);

fn parse(text: &[u8]) -> Result<Value, String> {
    let file = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    rabbitmq_management::check_definitions(&file).map_err(|error| error.reason)?;
    Ok(file)
}

impl Definitions {
    /// Reads a file, or the `.json` files of a directory in the order of their names.
    ///
    /// # Errors
    ///
    /// Returns the path and the reason if a file cannot be read or has no valid structure.
    pub fn read(path: &Path) -> Result<Self, String> {
        let failed =
            |path: &Path, error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
        let mut paths = vec![path.to_owned()];
        if path.is_dir() {
            let entries = path
                .read_dir()
                .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
            paths = entries.map_err(|error| failed(path, &error))?;
            paths.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
            paths.sort_unstable();
        }

        let read = |path: PathBuf| {
            let text = std::fs::read(&path).map_err(|error| failed(&path, &error))?;
            parse(&text).map_err(|error| failed(&path, &error))?;
            Ok((path, text))
        };
        paths.into_iter().map(read).collect::<Result<_, String>>().map(Self)
    }

    /// Imports the files, and logs what is left out. Returns the number of rejections.
    pub async fn import(self, status: Arc<ServerStatus>) -> usize {
        self.import_part(None, &status).await
    }

    /// Imports one part of the files, or all of them for `None`. Returns the number of rejections.
    async fn import_part(&self, part: Option<Part>, status: &Arc<ServerStatus>) -> usize {
        let mut rejected = 0;
        for (path, text) in &*self.0 {
            rejected += Self::import_file(path, text, part, status).await;
        }
        rejected
    }

    /// Like [`Self::import_part`], for one file.
    async fn import_file(
        path: &Path,
        text: &[u8],
        part: Option<Part>,
        status: &Arc<ServerStatus>,
    ) -> usize {
        let path = path.display();
        let is_in_part = |section: &str| part.is_none_or(|part| part == Part::of(section));

        // `read` has checked that the text is valid.
        let mut file = parse(text).unwrap_or_default();
        if let Some(sections) = file.as_object_mut() {
            // The virtual hosts are resources, but a permission already needs its virtual host.
            let needs_vhosts = part == Some(Part::Permissions);
            sections.retain(|name, _| is_in_part(name) || (needs_vhosts && name == "vhosts"));
        }

        let mut report = match management::import(status, &file).await {
            Ok(report) => report,
            Err(error) => {
                tracing::error!("failed to import {path}: {}", error.reason);
                return 1;
            }
        };

        // The virtual hosts are imported twice, so report their failures only with their own part.
        if !is_in_part("vhosts") {
            report.failed.retain(|problem| problem.section != "vhosts");
        }
        Self::log_problems(&report);

        let count: u64 =
            report.imported.iter().filter(|(name, _)| is_in_part(name)).map(|(_, sum)| sum).sum();
        match part {
            Some(Part::Users) => tracing::info!("stored {count} users from {path}"),
            Some(Part::Permissions) => tracing::info!("stored {count} permissions from {path}"),
            Some(Part::Resources) | None => {
                tracing::info!("imported {count} definitions from {path}");
            }
        }
        report.failed.len()
    }

    fn log_problems(report: &admin_api::ImportReport) {
        for admin_api::ImportProblem { section, vhost, name, reason } in &report.skipped {
            tracing::warn!(section, vhost, name, "skipped a definition: {reason}");
        }
        for admin_api::ImportProblem { section, vhost, name, reason } in &report.failed {
            tracing::error!(section, vhost, name, "rejected a definition: {reason}");
        }
    }

    /// Returns the digest of the text of all files.
    pub fn digest(&self) -> Vec<u8> {
        let hasher =
            self.0.iter().fold(Sha256::new(), |hasher, (_, text)| hasher.chain_update(text));
        hasher.finalize().to_vec()
    }

    /// Returns `true` if a leader of the cluster has imported the same text completely. The next one
    /// does not repeat that, so a failover undoes no later change. Blocks.
    pub fn is_imported(&self, tenants: &Tenants) -> bool {
        self.has_digest(tenants, Part::Resources)
    }

    fn has_digest(&self, tenants: &Tenants, part: Part) -> bool {
        tenants.server_value(part.digest_name()).is_some_and(|stored| stored == self.digest())
    }

    /// Imports the files on the leader of a cluster. `is_importing` is cleared when clients need not
    /// wait any longer.
    pub async fn import_on_leader(
        self,
        status: Arc<ServerStatus>,
        front: Arc<ClusterFront>,
        is_importing: Arc<AtomicBool>,
    ) {
        let mut import = std::pin::pin!(self.import_repeatedly(&status, &front));
        tokio::select! {
            () = &mut import => {}
            () = await_outage(&front) => {
                tracing::error!(
                    "accepting clients although the definitions are incomplete, because a data shard \
                     has been unavailable for {OUTAGE_MAX:?}; the import continues when it returns"
                );
                is_importing.store(false, Ordering::Relaxed);
                import.await;
            }
        }
        is_importing.store(false, Ordering::Relaxed);
    }

    /// Returns the parts for which no stored digest shows that these files were already imported.
    async fn parts_to_import(&self, tenants: &Arc<Tenants>) -> Vec<Part> {
        let mut pending = Vec::new();
        for part in [Part::Users, Part::Permissions, Part::Resources] {
            let definitions = self.clone();
            let tenants = tenants.clone();
            let is_imported = spawn_blocking(move || definitions.has_digest(&tenants, part));
            if !is_imported.await.unwrap_or(false) {
                pending.push(part);
            }
        }

        pending
    }

    /// Imports the parts of the files into a cluster. A change of a leader can make definitions
    /// fail temporarily, so a part with rejections is tried again, up to `ATTEMPTS` times in all.
    async fn import_repeatedly(&self, status: &Arc<ServerStatus>, front: &ClusterFront) {
        let Some(tenants) = status.services().map(|services| services.tenants.clone()) else {
            return;
        };
        let topology = front.services.config.node().topology.clone();
        poll_until(|| !topology.is_pending()).await;

        let parts = self.parts_to_import(&tenants).await;
        let mut states: Vec<_> = parts.into_iter().map(|part| (part, PartState::Untried)).collect();
        for _ in 0..ATTEMPTS {
            for (part, state) in &mut states {
                if !state.needs_attempt() {
                    continue;
                }
                *state = self.attempt_part(*part, *state, status, front).await;
                // The digest of the resources stands for all parts, so it must wait for the others.
                if !state.needs_attempt() && *part != Part::Resources {
                    self.store_digest(tenants.clone(), *part).await;
                }
            }

            let unfinished = states.iter().find(|(_, state)| state.needs_attempt());
            let Some(&(next_part, _)) = unfinished else { break };
            sleep(RETRY_INTERVAL).await;
            poll_until(|| next_part.is_available(front)).await;
        }

        // Rejected resources leave the digest unstored, so that the next leader tries them again.
        let are_all_finished = states.iter().all(|(_, state)| !state.needs_attempt());
        if are_all_finished && states.contains(&(Part::Resources, PartState::Complete)) {
            self.store_digest(tenants, Part::Resources).await;
        }
    }

    /// Imports a part once, and returns its new state.
    async fn attempt_part(
        &self,
        part: Part,
        previous: PartState,
        status: &Arc<ServerStatus>,
        front: &ClusterFront,
    ) -> PartState {
        let rejected = self.import_part(Some(part), status).await;
        if rejected == 0 {
            return PartState::Complete;
        }

        let retry = PartState::Retry { rejected };
        let has_same_result = previous == retry;
        if has_same_result && part.is_available(front) {
            PartState::PermanentRejections
        } else {
            retry
        }
    }

    async fn store_digest(&self, tenants: Arc<Tenants>, part: Part) {
        let digest = Bytes::from(self.digest());
        let store = move || tenants.put_server_value(part.digest_name(), digest);
        if let Ok(Err(error)) = spawn_blocking(store).await {
            tracing::warn!(%error, "the next leader will import the definitions again");
        }
    }
}

fn has_quorum(front: &ClusterFront) -> bool {
    front.node.leadership().borrow().as_ref().is_some_and(cluster::Leadership::has_quorum)
}

fn reaches_data_shards(front: &ClusterFront) -> bool {
    let view = front.node.view().borrow().clone();
    let is_led = view.shards.iter().all(|shard| !shard.is_active || shard.leader.is_some());
    is_led && front.shards.unreached(&view).is_none()
}

/// Completes when a data shard has been unavailable for [`OUTAGE_MAX`] although shard 0 works.
async fn await_outage(front: &ClusterFront) {
    let has_outage = || has_quorum(front) && !reaches_data_shards(front);
    loop {
        poll_until(has_outage).await;
        if timeout(OUTAGE_MAX, poll_until(|| !has_outage())).await.is_err() {
            return;
        }
    }
}

async fn poll_until(is_met: impl Fn() -> bool) {
    while !is_met() {
        sleep(POLL_INTERVAL).await;
    }
}
