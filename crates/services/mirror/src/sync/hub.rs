//! The side of edge synchronization that runs at the hub.
//!
//! The durable state of a site is one checkpoint in the stream that stores its records. A checkpoint
//! of the default stream lists the names of the sites, so that offline sites can be shown.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use admin_api::SiteState;
use broker_api::{
    Durability, FindPartition, PartitionOffset, PartitionRef, ReadRequest, Reply, Request,
    Retention, SYNC_SERVICE, ServiceCall, StartPosition, StreamDeclaration, StreamOptions,
    StreamRef, StreamRequest, Tail, TailBatch, TargetPartition, WriteRequest,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use model::filter::Filter;
use model::log_throttle::LogThrottle;
use model::record::{Address, Record};
use model::subject::Subject;
use security::{Action, ResourceKind};
use serde::{Deserialize, Serialize};
use service::{Caller, LocalClient, MemoryCharge, Service, ServiceContext, now_ms};

use super::download::{DOWNLOAD_WAIT, publish_fitting};
use super::frame::{
    self, DownloadPosition, Entry, Operation, Progress, Records, Report, RequestHead, ResponseHead,
    Upload, is_site_name,
};
use super::position::{BACKLOG_RANGES_MAX, Drops};
use crate::error::CopyError;
use crate::requests::{Stored, capturing_stream, header, lock, stream_id};

/// The first token of the subjects of all sites, and the name of their default stream.
const PREFIX: &str = "sites";
/// The header that marks a record from the backlog.
const BACKLOG_HEADER: &str = "Sync-Backlog";
/// The approximate memory of a listed site in bytes.
const SITE_BYTES: usize = 1 << 10;
/// The number of installations of a site whose positions are kept. If two servers use one name by
/// mistake, both continue to upload each record once.
const INSTALLATIONS_MAX: usize = 4;
/// The time for which changes of the list of names are collected before it is stored.
const INDEX_DELAY: Duration = Duration::from_secs(1);

static WARNINGS: LogThrottle = LogThrottle::new(10);

/// The checkpoint of a site.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct SiteCheckpoint {
    /// The id and the progress of the recent installations. The last has uploaded most recently.
    recent: Vec<(String, Progress)>,
    installations: u64,
    uploaded: u64,
    dropped: Drops,
    /// The report of the last upload, and its time.
    report: Report,
    seen_ms: Option<i64>,
}

impl SiteCheckpoint {
    fn progress_of(&self, installation: &str) -> Progress {
        let found = self.recent.iter().find(|(id, _)| id == installation);
        found.map(|(_, progress)| progress.clone()).unwrap_or_default()
    }

    /// Returns the checkpoint after an upload, of whose records `skipped` were too large.
    fn after(&self, upload: &Upload, records: u64, skipped: u64) -> Self {
        let mut next = Self { report: upload.report, seen_ms: Some(now_ms()), ..self.clone() };
        next.installations += u64::from(upload.after == 0);
        next.recent.retain(|(id, _)| *id != upload.installation);
        next.recent.drain(..(next.recent.len() + 1).saturating_sub(INSTALLATIONS_MAX));
        let progress = Progress {
            uploads: upload.after + 1,
            records: self.progress_of(&upload.installation).records + records - skipped,
            position: upload.position.clone(),
        };
        next.recent.push((upload.installation.clone(), progress));
        next.uploaded += records - skipped;
        next.dropped.merge(&upload.dropped);
        next.dropped.records = next.dropped.records.saturating_add(skipped);
        next
    }
}

/// The state of a site that the admin API shows.
#[derive(Debug)]
struct ListedSite {
    /// The checkpoint without the positions, and with the latest report.
    summary: SiteCheckpoint,
    /// The number of open links on which the site has attached.
    links: usize,
    error: Option<String>,
    _memory: MemoryCharge,
}

/// The sites of one tenant.
#[derive(Debug, Default)]
struct Directory {
    sites: Mutex<BTreeMap<String, ListedSite>>,
    /// Whether a task is about to store the names.
    is_index_due: Mutex<bool>,
    /// Held while the names are being stored.
    storing: tokio::sync::Mutex<()>,
}

/// A directory with the id of its tenant's default stream, by which a new tenant of the same name is
/// recognized.
type LoadedDirectory = ([u8; 16], Arc<Directory>);

/// The reason why a site cannot be removed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RemoveError {
    /// The hub does not know the site.
    #[error("the site does not exist")]
    NotFound,
    /// The site is connected.
    #[error("the site is online")]
    Online,
    /// The state of the site cannot be deleted.
    #[error(transparent)]
    Failed(#[from] CopyError),
}

/// The service that sites call.
#[derive(Debug)]
pub struct Hub {
    context: ServiceContext,
    /// The size of the largest frame that this server can send or receive.
    frame_bytes: usize,
    directories: Mutex<BTreeMap<Arc<str>, LoadedDirectory>>,
    /// Held while a directory is being loaded.
    loading: tokio::sync::Mutex<()>,
}

/// One request's access to a tenant.
struct Tenant {
    name: Arc<str>,
    client: LocalClient,
    directory: Arc<Directory>,
}

impl Hub {
    /// Creates the service. It does nothing until a site calls it. `message_bytes` is the server's size
    /// limit for a message.
    pub fn new(context: ServiceContext, message_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            context,
            frame_bytes: message_bytes,
            directories: Mutex::default(),
            loading: Default::default(),
        })
    }

    /// Returns the sites of a tenant, ordered by name.
    ///
    /// # Errors
    ///
    /// Fails if the stored list cannot be read.
    pub async fn sites(&self, tenant: &Arc<str>) -> Result<Vec<admin_api::Site>, CopyError> {
        let directory = self.open(tenant).await?.directory;
        Ok(lock(&directory.sites).iter().map(describe).collect())
    }

    /// Returns the sites of the tenants whose lists are in memory, each with its tenant. The list of
    /// a tenant is loaded when it is requested, or when one of its sites connects.
    pub fn loaded_sites(&self) -> Vec<(Arc<str>, admin_api::Site)> {
        let mut all = Vec::new();
        for (tenant, (_, directory)) in lock(&self.directories).iter() {
            all.extend(lock(&directory.sites).iter().map(|site| (tenant.clone(), describe(site))));
        }
        all
    }

    /// Forgets a site and its position. Its records stay.
    ///
    /// # Errors
    ///
    /// Fails if the site does not exist or is online, or if the change cannot be stored.
    pub async fn remove(&self, tenant: &Arc<str>, site: &str) -> Result<(), RemoveError> {
        let tenant = self.open(tenant).await?;
        match lock(&tenant.directory.sites).get(site).map(|listed| listed.links) {
            None => return Err(RemoveError::NotFound),
            Some(0) => {}
            Some(_) => return Err(RemoveError::Online),
        }
        let client = &tenant.client;
        let stored = read_checkpoint(client, &target_of(client, site).await?, site).await?;
        if stored.exists() {
            stored.delete(client).await?;
        }
        lock(&tenant.directory.sites).remove(site);
        Ok(store_index(client, &tenant.directory).await?)
    }

    /// Connects to a tenant, and loads its directory if necessary.
    async fn open(&self, name: &Arc<str>) -> Result<Tenant, CopyError> {
        let Some(client) = self.context.connect_privileged(name, SYNC_SERVICE) else {
            lock(&self.directories).remove(name);
            return Err(CopyError::TargetDeleted);
        };
        let id = stream_id(&client, &"_default".into()).await?;
        let _loading = self.loading.lock().await;
        let known = lock(&self.directories).get(name).filter(|known| known.0 == id).cloned();
        let is_loaded = known.is_some();
        let directory = known.map(|(_, directory)| directory).unwrap_or_default();
        let tenant = Tenant { name: name.clone(), client, directory };
        if !is_loaded {
            for site in read_index(&tenant.client).await?.value {
                let target = target_of(&tenant.client, &site).await?;
                let stored = read_checkpoint(&tenant.client, &target, &site).await?;
                self.list(&tenant, &site, false)?;
                tenant.update(&site, |listed| listed.summary = summary_of(&stored.value));
                tokio::task::consume_budget().await;
            }
            lock(&self.directories).insert(name.clone(), (id, tenant.directory.clone()));
        }
        Ok(tenant)
    }

    /// Adds a site to the directory, unless it is listed.
    fn list(&self, tenant: &Tenant, site: &str, is_new: bool) -> Result<(), CopyError> {
        let mut sites = lock(&tenant.directory.sites);
        if sites.contains_key(site) {
            return Ok(());
        }
        let mut memory = self.context.memory(&tenant.name).ok_or(CopyError::TargetDeleted)?;
        match is_new {
            true => memory.try_add(SITE_BYTES).map_err(CopyError::other)?,
            false => memory.set(SITE_BYTES),
        }
        let summary = SiteCheckpoint::default();
        sites.insert(
            site.to_owned(),
            ListedSite { summary, links: 0, error: None, _memory: memory },
        );
        if is_new && !std::mem::replace(&mut *lock(&tenant.directory.is_index_due), true) {
            let (name, directory) = (tenant.name.clone(), tenant.directory.clone());
            self.context.spawn(store_index_later(self.context.clone(), name, directory));
        }
        Ok(())
    }

    /// Executes a request, and returns the frame of its response.
    async fn serve(&self, caller: &Caller, request: Bytes) -> Result<Bytes, CopyError> {
        let (RequestHead { site, operation }, records) =
            frame::decode(request).map_err(CopyError::other)?;
        self.authorize(caller, &probe_subject(&site)?)?;
        if let Operation::Download { filter, from, frame_bytes } = operation {
            let filter = Filter::from_bytes(&filter.into()).map_err(CopyError::other)?;
            return self.download(caller, filter, from, frame_bytes.min(self.frame_bytes)).await;
        }
        let tenant = self.open(&caller.tenant).await?;
        self.list(&tenant, &site, true)?;
        let progress = match operation {
            Operation::Attach {} | Operation::Download { .. } => {
                let Tenant { directory, client, .. } = tenant;
                drop(client);
                attach(&directory, &site, caller).await;
                return Ok(Bytes::new());
            }
            Operation::Status { installation, report } => {
                tenant.status(&site, &installation, report).await
            }
            Operation::Upload(upload) => self.upload(caller, &tenant, &site, upload, records).await,
        };
        tenant.update(&site, |listed| {
            listed.summary.seen_ms = Some(now_ms());
            listed.error = progress.as_ref().err().map(ToString::to_string);
        });
        Ok(frame::encode(&ResponseHead::Progress(progress?, self.frame_bytes), []))
    }

    /// Fails unless the caller can publish to a subject.
    fn authorize(&self, caller: &Caller, subject: &Subject) -> Result<(), CopyError> {
        if caller.allows(Action::Publish, ResourceKind::Subject, subject.as_bytes()) {
            return Ok(());
        }
        self.context.audit_denial(caller, format!("publish subject {subject}"));
        Err(CopyError::other(format_args!(
            "permission denied: user {:?} cannot publish to {subject}; a site needs the grant \
             `allow publish subject {PREFIX}/SITE/**`",
            caller.user()
        )))
    }

    /// Stores a batch if it follows the previous one, and returns the progress.
    async fn upload(
        &self,
        caller: &Caller,
        tenant: &Tenant,
        site: &str,
        upload: Upload,
        records: Records,
    ) -> Result<Progress, CopyError> {
        if upload.installation.len() > 64 || upload.position.backlog.len() > BACKLOG_RANGES_MAX {
            return Err(CopyError::other(frame::Malformed));
        }
        let mut stored = tenant.checkpoint_of(site).await?;
        let before = stored.value.clone();
        if before.progress_of(&upload.installation).uploads != upload.after {
            return Ok(before.progress_of(&upload.installation));
        }
        let mut entries = records.decode().map_err(CopyError::other)?;
        let mut memory = MemoryCharge::new(caller.memory.clone());
        let bytes: usize =
            entries.iter().map(|(_, entry)| size_of::<Entry>() + entry.memory()).sum();
        memory.try_add(2 * bytes).map_err(CopyError::other)?;
        let unnamed = self.prefix_entries(caller, site, &mut entries, upload.from_backlog)?;
        // Only the broker knows the queues and exchanges that a subject is routed to.
        let has_route_denies = [ResourceKind::Queue, ResourceKind::Exchange]
            .into_iter()
            .any(|kind| caller.permissions.has_deny(Action::Publish, kind));
        // A retained message is delivered only while its publisher has the permission.
        let own = entries
            .iter()
            .any(|(_, record)| has_route_denies || record.retain)
            .then(|| self.connect(caller))
            .transpose()?;
        let (client, count) = (own.as_ref().unwrap_or(&tenant.client), entries.len() as u64);
        let after = |skipped| before.after(&upload, count + unnamed, skipped + unnamed);
        let skipped = unnamed + publish_fitting(client, &mut stored, &entries, after).await?;
        if upload.after == 0 && before.installations > 0 {
            tracing::info!("site {site} was installed again, and uploads a new buffer");
        }
        if (skipped > 0 || !upload.dropped.is_empty()) && WARNINGS.admit(now_ms()).is_some() {
            let Drops { records, ranges } = &upload.dropped;
            tracing::warn!(
                "site {site} lost {records} records from its buffer, at offsets {:?}, and \
                 {skipped} records that exceed the limits of the hub",
                &ranges[..ranges.len().min(8)]
            );
        }
        tenant.update(site, |listed| listed.summary = summary_of(&stored.value));
        Ok(stored.value.progress_of(&upload.installation))
    }

    /// Moves records below the prefix of their site, authorizes them, and marks the last
    /// `from_backlog`. Returns the number of records that were removed, because their subjects
    /// became too long.
    fn prefix_entries(
        &self,
        caller: &Caller,
        site: &str,
        entries: &mut Vec<Entry>,
        from_backlog: usize,
    ) -> Result<u64, CopyError> {
        let (count, mut prefixed) = (entries.len(), Vec::with_capacity(entries.len()));
        for (index, (subject, mut record)) in entries.drain(..).enumerate() {
            let name = [PREFIX.as_bytes(), site.as_bytes(), subject.as_bytes()].join(&b'/');
            let Ok(subject) = Subject::from_canonical(name.into()) else { continue };
            self.authorize(caller, &subject)?;
            if count - index <= from_backlog {
                record.headers.push(header(BACKLOG_HEADER, "true"));
            }
            prefixed.push((subject, record));
        }
        *entries = prefixed;
        Ok((count - entries.len()) as u64)
    }

    fn connect(&self, caller: &Caller) -> Result<LocalClient, CopyError> {
        let client = self.context.connect(&caller.tenant, (*caller.identity).clone());
        client.ok_or_else(|| CopyError::other("the site's user cannot open another connection"))
    }

    /// Waits for the records of a filter after a position, with the permissions of the caller.
    async fn download(
        &self,
        caller: &Caller,
        filter: Filter,
        from: DownloadPosition,
        frame_bytes: usize,
    ) -> Result<Bytes, CopyError> {
        let client = self.connect(caller)?;
        let id = {
            let lookup = self.context.connect_privileged(&caller.tenant, SYNC_SERVICE);
            let lookup = lookup.ok_or(CopyError::TargetDeleted)?;
            let found = capturing_stream(&lookup, &filter, &[]).await.ok().flatten();
            let found = found.ok_or_else(|| {
                CopyError::other(format_args!(
                    "no stream captures all subjects of {filter}; create one at the hub"
                ))
            })?;
            stream_id(&lookup, &found.declaration.name).await?
        };
        let stream = format!("{:032x}", u128::from_be_bytes(id));
        let offset = |&(partition, offset): &(u32, u64)| PartitionOffset { partition, offset };
        let start = match from.stream == stream {
            true => StartPosition::Offsets(from.offsets.iter().map(offset).collect()),
            false => StartPosition::First,
        };
        let tail = Tail {
            number: 0,
            stream: StreamRef::Id(id),
            filter,
            known_partitions: start.partitions(),
            from: start,
        };
        let reply = tokio::select! {
            reply = client.send(Request::Read(ReadRequest::Tail(tail))) => reply,
            () = caller.disconnected() => return Ok(Bytes::new()),
            () = tokio::time::sleep(DOWNLOAD_WAIT) => {
                return Ok(frame::encode(&ResponseHead::Records(from, 0), []));
            }
        };
        let Reply::TailBatch(batch) =
            reply.map_err(CopyError::of("read the subjects that come down"))?
        else {
            return Err(CopyError::unexpected_reply());
        };
        Ok(download_frame(stream, &batch, frame::room(frame_bytes)))
    }
}

impl Tenant {
    fn update(&self, site: &str, change: impl FnOnce(&mut ListedSite)) {
        if let Some(listed) = lock(&self.directory.sites).get_mut(site) {
            change(listed);
        }
    }

    /// Records the report of a site, and returns the progress of its installation.
    async fn status(
        &self,
        site: &str,
        installation: &str,
        report: Report,
    ) -> Result<Progress, CopyError> {
        let stored = self.checkpoint_of(site).await?.value;
        self.update(site, |status| {
            status.summary = SiteCheckpoint { report, ..summary_of(&stored) }
        });
        Ok(stored.progress_of(installation))
    }

    /// Reads the checkpoint of a site. If no stream captures its subjects, one is created.
    async fn checkpoint_of(&self, site: &str) -> Result<Stored<SiteCheckpoint>, CopyError> {
        let mut target = target_of(&self.client, site).await?;
        if target.is_default {
            let filter = Filter::mqtt(&format!("{PREFIX}/#").into()).map_err(CopyError::other)?;
            let declaration = StreamDeclaration {
                name: PREFIX.into(),
                filters: vec![filter],
                partitions: 1,
                retention: Retention::default(),
                durability: Durability::Durable,
                options: StreamOptions::default(),
                dry_run: false,
            };
            let created =
                self.client.send(Request::Stream(StreamRequest::Declare(declaration))).await;
            target = target_of(&self.client, site).await?;
            if let Some(error) = created.err().filter(|_| target.is_default) {
                return Err(CopyError::other(format_args!(
                    "failed to create the stream {PREFIX}: {error}; create a stream that captures \
                     {PREFIX}/{site}/#"
                )));
            }
        }
        if target.partitions > 1 {
            return Err(CopyError::other(format_args!(
                "the stream that captures {PREFIX}/{site}/# must have one partition"
            )));
        }
        read_checkpoint(&self.client, &target, site).await
    }
}

/// Encodes the records that fit in `room` bytes, and the position after them.
fn download_frame(stream: String, batch: &TailBatch, room: usize) -> Bytes {
    let (mut records, mut skipped, mut bytes, mut headers) = (Vec::new(), 0, 0, 0);
    let mut offsets: Vec<_> =
        batch.next_offsets.iter().map(|position| (position.partition, position.offset)).collect();
    let mut is_full = false;
    for (at, message) in &batch.messages {
        let (Some(subject), record) = (message.subject(), &message.record) else { continue };
        let (size, count) = (frame::size_bound(subject, record), record.headers.len());
        if !is_full && (size > room || count > frame::HEADERS_MAX) {
            skipped += 1;
            continue;
        }
        (bytes, headers) = (bytes + size, headers + count);
        is_full |= bytes > room || headers > frame::HEADERS_MAX;
        if !is_full {
            records.push((subject, record));
        } else if let Some((_, next)) = offsets.iter_mut().find(|entry| entry.0 == at.partition) {
            *next = at.offset.min(*next);
        }
    }
    frame::encode(&ResponseHead::Records(DownloadPosition { stream, offsets }, skipped), records)
}

/// Shows a site as online until the link of the caller closes.
async fn attach(directory: &Directory, site: &str, caller: &Caller) {
    let count = |change: isize| {
        if let Some(listed) = lock(&directory.sites).get_mut(site) {
            listed.links = listed.links.saturating_add_signed(change);
            listed.summary.seen_ms = Some(now_ms());
        }
    };
    count(1);
    caller.disconnected().await;
    count(-1);
}

/// Returns the subject that stands for all subjects of a site.
fn probe_subject(site: &str) -> Result<Subject, CopyError> {
    if !is_site_name(site) {
        return Err(CopyError::other("a site's name has 1 to 64 letters, digits, '-' and '_'"));
    }
    Subject::from_tokens([PREFIX, site, "_sync"]).map_err(CopyError::other)
}

/// Returns the partition that stores the records of a site.
async fn target_of(client: &LocalClient, site: &str) -> Result<TargetPartition, CopyError> {
    let find = FindPartition { to: Address::shared(probe_subject(site)?), key: None };
    let reply = client.send(Request::Write(WriteRequest::FindPartition(find))).await;
    let Reply::Partition(target) = reply.map_err(CopyError::of("find the site's stream"))? else {
        return Err(CopyError::unexpected_reply());
    };
    Ok(target)
}

async fn read_checkpoint(
    client: &LocalClient,
    target: &TargetPartition,
    site: &str,
) -> Result<Stored<SiteCheckpoint>, CopyError> {
    Stored::read(client, target.reference(), format!("sync/site/{site}").into()).await
}

async fn read_index(client: &LocalClient) -> Result<Stored<Vec<String>>, CopyError> {
    let partition = PartitionRef { stream: StreamRef::Name("_default".into()), partition: 0 };
    Stored::read(client, partition, "sync/sites".into()).await
}

async fn store_index(client: &LocalClient, directory: &Directory) -> Result<(), CopyError> {
    let _storing = directory.storing.lock().await;
    let mut index = read_index(client).await?;
    let names = lock(&directory.sites).keys().cloned().collect();
    index.publish(client, Vec::new(), names).await
}

/// Stores the names after a delay, so that the arrival of many sites causes few writes.
async fn store_index_later(context: ServiceContext, tenant: Arc<str>, directory: Arc<Directory>) {
    tokio::time::sleep(INDEX_DELAY).await;
    *lock(&directory.is_index_due) = false;
    let Some(client) = context.connect_privileged(&tenant, SYNC_SERVICE) else { return };
    if let Err(error) = store_index(&client, &directory).await {
        tracing::warn!("failed to store the list of sites, so a restart can omit some: {error}");
    }
}

fn summary_of(checkpoint: &SiteCheckpoint) -> SiteCheckpoint {
    SiteCheckpoint { recent: Vec::new(), dropped: checkpoint.dropped.clone(), ..*checkpoint }
}

fn describe((name, listed): (&String, &ListedSite)) -> admin_api::Site {
    let SiteCheckpoint { installations, uploaded, dropped, report, seen_ms, .. } = &listed.summary;
    admin_api::Site {
        name: name.clone(),
        local: false,
        state: match (listed.links, report.is_paused) {
            (0, _) => SiteState::Offline,
            (_, true) => SiteState::Paused,
            (_, false) => SiteState::Online,
        },
        backlog_records: report.pending,
        oldest_unsent_ms: report.oldest_ms,
        uploaded_records: *uploaded,
        dropped_records: dropped.records,
        dropped: dropped.to_api(),
        installations: *installations,
        last_seen_ms: *seen_ms,
        error: listed.error.clone(),
    }
}

impl Service for Hub {
    fn name(&self) -> &'static str {
        SYNC_SERVICE
    }

    fn call(self: Arc<Self>, caller: Caller, call: ServiceCall) -> BoxFuture<'static, Record> {
        Box::pin(async move {
            let response = self.serve(&caller, call.record.payload()).await;
            let error =
                |error: CopyError| frame::encode(&ResponseHead::Error(error.to_string()), []);
            Record { value: Some(response.unwrap_or_else(error)), ..Record::default() }
        })
    }
}
