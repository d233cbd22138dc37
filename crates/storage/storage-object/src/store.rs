//! The [`ObjectStore`] of the journal on the `object_store` crate. Each store has one thread.

use std::error::Error;
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use client_tls::CaCertificates;
use futures_util::future::try_join_all;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::{HttpClient, HttpConnector, HttpError, ReqwestConnector};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientConfigKey, ClientOptions, ObjectStoreExt, RetryConfig};
use storage_journal::objects::{
    CachedContent, ContentSource, ObjectCallback, ObjectError, ObjectInfo, ObjectStore,
    block_bytes, uncached,
};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, oneshot};

use crate::counters::{BucketCounters, RequestCounters, RequestKind, add};
use crate::disk_cache::{CachedRange, DiskCache, relative};
use crate::envelope::{self, Keys, corrupt};
use crate::limits::{self, LimitedClient, METADATA_BYTES_MIN};

/// The time for which the client repeats a failed request. Callers retry too.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of characters of a store's response in an error message.
const MESSAGE_CHARS_MAX: usize = 600;
/// The maximum size of one read. An object ends with the batch that fills `tier.object_bytes`, so
/// only a damaged manifest can name a larger one.
const READ_BYTES_MAX: u64 = 640 << 20;
/// The maximum number of downloads that complete a partly cached range. With more gaps, one download
/// also covers the cached bytes between them, which costs less than further requests.
const GAPS_MAX: usize = 4;
/// The maximum number of threads that read or write the disk cache at the same time.
const CACHE_THREADS_MAX: usize = 4;

type Client = Arc<dyn object_store::ObjectStore>;

/// The settings of a store. Missing values come from the usual variables of the provider, such as
/// `AWS_REGION`, or from the identity of the machine.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("StoreOptions")]
pub struct StoreOptions {
    /// The URL of a service that is not the provider's own.
    pub endpoint: Option<String>,
    /// The certificates that verify the service.
    pub ca_certificates: CaCertificates,
    /// The region of an S3 bucket.
    pub region: Option<String>,
    /// The access key id for S3, or the account name for Azure.
    pub access_key_id: Option<String>,
    /// The secret key for S3, the account key for Azure, or the service account's JSON for GCS.
    pub secret_access_key: Option<String>,
    /// The maximum duration of a request.
    pub request_timeout: Duration,
    /// The encryption keys.
    pub keys: Keys,
    /// The maximum size of one listing or manifest in bytes. At least 32 MiB are always allowed.
    pub metadata_bytes_max: usize,
    /// The cache for [`ObjectStore::get_cached`]. Only one store may use it.
    pub disk_cache: Option<Arc<DiskCache>>,
}

/// The client of a store, with its counters.
struct Backend {
    client: Client,
    counters: Arc<RequestCounters>,
    is_directory: bool,
}

impl Backend {
    /// Counts an operation on a directory. The HTTP client counts the requests to any other store.
    fn count(&self, kind: RequestKind) {
        if self.is_directory {
            add(self.counters.requests(kind), 1);
        }
    }

    /// Like [`Self::count`], for the bytes of the operation.
    fn count_bytes(&self, counter: &AtomicU64, bytes: usize) {
        if self.is_directory {
            add(counter, bytes);
        }
    }
}

/// The disk cache of a store, whose blocking calls must not run on the store's only thread.
struct CacheAccess {
    cache: Arc<DiskCache>,
    threads: Semaphore,
}

impl CacheAccess {
    fn new(cache: Arc<DiskCache>) -> Arc<Self> {
        Arc::new(Self { cache, threads: Semaphore::new(CACHE_THREADS_MAX) })
    }

    /// Runs `work` on another thread. Returns `None` if the store is being closed.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Arc<DiskCache>) -> T + Send + 'static,
    ) -> Option<T> {
        let _permit = self.threads.acquire().await.ok()?;
        let cache = self.cache.clone();
        tokio::task::spawn_blocking(move || work(&cache)).await.ok()
    }
}

/// A prefix in a bucket, or a directory.
#[derive(derive_more::Debug)]
#[debug("RemoteStore({url:?})")]
pub struct RemoteStore {
    url: String,
    backend: Arc<Backend>,
    keys: Arc<Keys>,
    pub(crate) metadata_bytes_max: usize,
    disk_cache: Option<Arc<CacheAccess>>,
    runtime: Handle,
    /// Dropping this ends the thread.
    _stop: oneshot::Sender<()>,
}

impl RemoteStore {
    /// Opens `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `file:///PATH`.
    /// It sends no request.
    ///
    /// # Errors
    ///
    /// Returns a message for the operator if the URL or the settings are invalid.
    pub fn open(url: &str, options: &StoreOptions) -> Result<Self, String> {
        let counters = Arc::default();
        let client = client(url, options, &counters).map_err(|error| describe(&*error))?;
        let backend =
            Arc::new(Backend { client, counters, is_directory: url.starts_with("file:") });

        let no_thread = |error| format!("failed to start the thread of the object store: {error}");
        let runtime = Builder::new_current_thread().enable_all().build().map_err(no_thread)?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new().name("object-store".to_owned());
        thread.spawn(move || runtime.block_on(stopped)).map_err(no_thread)?;

        Ok(Self {
            url: url.to_owned(),
            backend,
            keys: Arc::new(options.keys.clone()),
            metadata_bytes_max: options.metadata_bytes_max.max(METADATA_BYTES_MIN),
            disk_cache: options.disk_cache.clone().map(CacheAccess::new),
            runtime: handle,
            _stop: stop,
        })
    }

    /// Returns the URL of the store.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the counters.
    pub fn counters(&self) -> &RequestCounters {
        &self.backend.counters
    }

    /// Returns the cache on the disk, if the store has one.
    pub fn disk_cache(&self) -> Option<&Arc<DiskCache>> {
        self.disk_cache.as_ref().map(|access| &access.cache)
    }

    /// Returns the encryption keys.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Writes, reads and deletes a small object whose name contains `unique`. Blocks.
    ///
    /// # Errors
    ///
    /// Returns the error of the first request that fails, or [`ObjectError::Unavailable`] if one has
    /// no answer within `timeout`.
    pub fn probe(&self, unique: u128, timeout: Duration) -> Result<(), ObjectError> {
        let object = ObjectInfo { name: format!("probe-{unique:032x}"), length: 1 };
        wait_for(timeout, |done| self.put(&object.name, Bytes::from_static(b"?"), done))?;
        wait_for(timeout, |done| self.get(&object, 0..1, done))?;
        wait_for(timeout, |done| self.delete(&object.name, done))
    }

    /// Stores an object, and then adds it to `cache`.
    fn upload(
        &self,
        name: &str,
        content: &[u8],
        cache: Option<Arc<CacheAccess>>,
        done: ObjectCallback<()>,
    ) {
        self.backend.count(RequestKind::Put);
        // Encrypt on the caller's thread, so that the store's only thread stays free for reads.
        let stored = self.keys.seal(name, content);

        let backend = self.backend.clone();
        let name = name.to_owned();
        let request = async move {
            let stored = Bytes::from(stored.map_err(|reason| corrupt(&name, reason))?);
            match backend.client.put(&Path::from(name.as_str()), stored.clone().into()).await {
                Ok(_) => backend.count_bytes(&backend.counters.sent_bytes, stored.len()),
                Err(error @ object_store::Error::NotFound { .. }) => {
                    let reason = format!("the bucket does not exist: {}", describe(&error));
                    return Err(ObjectError::Denied(reason));
                }
                Err(error) => return Err(convert(&name, &error)),
            }

            // Clients wait for the result, so it does not wait for the cache.
            if let Some(access) = cache {
                let now = Instant::now();
                let insert = move |cache: &Arc<DiskCache>| cache.insert(&name, 0, &stored, now);
                tokio::spawn(async move { access.run(insert).await });
            }
            Ok(())
        };
        self.spawn(request, done);
    }

    fn range_read(&self, object: &ObjectInfo, range: Range<u64>) -> RangeRead {
        let backend = self.backend.clone();
        RangeRead { backend, keys: self.keys.clone(), object: object.clone(), range }
    }

    fn spawn<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, ObjectError>> + Send + 'static,
        done: ObjectCallback<T>,
    ) {
        let counters = self.backend.counters.clone();
        self.runtime.spawn(async move {
            let result = request.await;
            if result.is_err() {
                add(&counters.failed, 1);
            }
            done(result);
        });
    }
}

/// Starts a request, and waits for its result. After `timeout`, the request continues unobserved.
fn wait_for<T: Send + 'static>(
    timeout: Duration,
    request: impl FnOnce(ObjectCallback<T>),
) -> Result<T, ObjectError> {
    let (sender, receiver) = mpsc::channel();
    request(Box::new(move |result| drop(sender.send(result))));
    let unanswered = |_| Err(ObjectError::Unavailable(format!("no answer within {timeout:?}")));
    receiver.recv_timeout(timeout).unwrap_or_else(unanswered)
}

impl ObjectStore for RemoteStore {
    fn put(&self, name: &str, content: Bytes, done: ObjectCallback<()>) {
        self.upload(name, &content, None, done);
    }

    fn put_cached(&self, name: &str, content: Bytes, done: ObjectCallback<()>) {
        self.upload(name, &content, self.disk_cache.clone(), done);
    }

    fn get(&self, object: &ObjectInfo, range: Range<u64>, done: ObjectCallback<Bytes>) {
        if range.is_empty() {
            done(Ok(Bytes::new()));
            return;
        }
        if range.end - range.start > READ_BYTES_MAX {
            let reason = format!("its length of {} bytes is impossible", object.length);
            done(Err(corrupt(&object.name, reason)));
            return;
        }

        self.spawn(self.range_read(object, range).read_from_store(), done);
    }

    fn get_cached(
        &self,
        object: &ObjectInfo,
        range: Range<u64>,
        done: ObjectCallback<CachedContent>,
    ) {
        match &self.disk_cache {
            Some(access) if !range.is_empty() && range.end - range.start <= READ_BYTES_MAX => {
                self.spawn(self.range_read(object, range).read_through(access.clone()), done);
            }
            Some(_) | None => self.get(object, range, uncached(done)),
        }
    }

    fn delete(&self, name: &str, done: ObjectCallback<()>) {
        self.backend.count(RequestKind::Delete);
        let backend = self.backend.clone();
        let name = name.to_owned();
        let request = async move {
            match backend.client.delete(&Path::from(name.as_str())).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(convert(&name, &error)),
            }
        };
        self.spawn(request, done);
    }

    fn list(&self, directory: &str, done: ObjectCallback<Vec<ObjectInfo>>) {
        self.backend.count(RequestKind::List);
        let backend = self.backend.clone();
        let directory = directory.to_owned();
        let max_bytes = self.metadata_bytes_max;
        let request = async move {
            let listed =
                limits::list(&*backend.client, &Path::from(directory.as_str()), max_bytes).await;
            let listed = listed.map_err(|error| convert(&directory, &error))?;
            let objects = listed.into_iter().map(|(path, size)| {
                let length = envelope::content_length(path.as_ref(), size);
                ObjectInfo { name: path.into(), length }
            });
            Ok(objects.collect())
        };
        self.spawn(request, done);
    }
}

/// Opens the same URLs as [`RemoteStore::open`] for objects that other programs read, and which
/// therefore have neither checksums nor encryption. Requests run on the caller's runtime.
///
/// # Errors
///
/// Returns a message for the operator if the URL or the settings are invalid.
pub fn open_plain(
    url: &str,
    options: &StoreOptions,
) -> Result<Arc<dyn object_store::ObjectStore>, String> {
    client(url, options, &Arc::default()).map_err(|error| describe(&*error))
}

/// Gives the HTTP clients of a store its CA certificates, its counters and the limits on responses.
/// Setting the [`ClientOptions`] of a builder instead would discard those from the environment.
#[derive(Debug)]
struct CaConnector {
    certificates: CaCertificates,
    bucket: BucketCounters,
}

impl HttpConnector for CaConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let mut options = options.clone();
        for der in self.certificates.certificates().unwrap_or_default() {
            let certificate = Certificate::from_der(der)?;
            options = options.with_no_system_certificates(true).with_root_certificate(certificate);
        }
        let inner = ReqwestConnector::default().connect(&options)?;
        Ok(HttpClient::new(LimitedClient { inner, bucket: self.bucket.clone() }))
    }
}

fn client(
    url: &str,
    options: &StoreOptions,
    counters: &Arc<RequestCounters>,
) -> Result<Client, Box<dyn Error>> {
    let invalid = || {
        format!(
            "invalid URL {url:?}: expected s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, \
             az://CONTAINER/PREFIX or file:///PATH"
        )
    };
    let (scheme, rest) = url.split_once("://").ok_or_else(invalid)?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    // Every scheme but `file` needs a bucket, and `file` must have none.
    if bucket.is_empty() != (scheme == "file") {
        return Err(invalid().into());
    }

    let connector = CaConnector {
        certificates: options.ca_certificates.clone(),
        bucket: BucketCounters { bucket: bucket.to_owned(), counters: counters.clone() },
    };
    let store: Client = match scheme {
        "file" => {
            std::fs::create_dir_all(rest)?;
            return Ok(Arc::new(LocalFileSystem::new_with_prefix(rest)?.with_fsync(true)));
        }
        "s3" => s3_client(bucket, options, connector)?,
        "gs" => gcs_client(bucket, options, connector)?,
        "az" => azure_client(bucket, options, connector)?,
        _ => return Err(invalid().into()),
    };
    Ok(Arc::new(PrefixStore::new(store, Path::parse(prefix)?)))
}

fn s3_client(
    bucket: &str,
    options: &StoreOptions,
    connector: CaConnector,
) -> object_store::Result<Client> {
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_retry(retry_config())
        .with_http_connector(connector);

    let settings = [
        (AmazonS3ConfigKey::Endpoint, &options.endpoint),
        (AmazonS3ConfigKey::Region, &options.region),
        (AmazonS3ConfigKey::AccessKeyId, &options.access_key_id),
        (AmazonS3ConfigKey::SecretAccessKey, &options.secret_access_key),
    ];
    for (key, value) in given(settings).chain(client_settings(options, AmazonS3ConfigKey::Client)) {
        builder = builder.with_config(key, value);
    }
    Ok(Arc::new(builder.build()?))
}

fn gcs_client(
    bucket: &str,
    options: &StoreOptions,
    connector: CaConnector,
) -> object_store::Result<Client> {
    let mut builder = GoogleCloudStorageBuilder::from_env()
        .with_bucket_name(bucket)
        .with_retry(retry_config())
        .with_http_connector(connector);

    let settings = [
        (GoogleConfigKey::BaseUrl, &options.endpoint),
        (GoogleConfigKey::ServiceAccountKey, &options.secret_access_key),
    ];
    for (key, value) in given(settings).chain(client_settings(options, GoogleConfigKey::Client)) {
        builder = builder.with_config(key, value);
    }
    Ok(Arc::new(builder.build()?))
}

fn azure_client(
    container: &str,
    options: &StoreOptions,
    connector: CaConnector,
) -> object_store::Result<Client> {
    let mut builder = MicrosoftAzureBuilder::from_env()
        .with_container_name(container)
        .with_retry(retry_config())
        .with_http_connector(connector);

    let settings = [
        (AzureConfigKey::Endpoint, &options.endpoint),
        (AzureConfigKey::AccountName, &options.access_key_id),
        (AzureConfigKey::AccessKey, &options.secret_access_key),
    ];
    for (key, value) in given(settings).chain(client_settings(options, AzureConfigKey::Client)) {
        builder = builder.with_config(key, value);
    }
    Ok(Arc::new(builder.build()?))
}

fn retry_config() -> RetryConfig {
    RetryConfig { max_retries: 3, retry_timeout: RETRY_TIMEOUT, ..Default::default() }
}

/// Returns the settings of the HTTP client. `key` converts their keys to those of a provider.
fn client_settings<K>(options: &StoreOptions, key: fn(ClientConfigKey) -> K) -> Vec<(K, String)> {
    let timeout = format!("{}ms", options.request_timeout.as_millis());
    let mut settings = vec![(key(ClientConfigKey::Timeout), timeout)];
    if options.endpoint.as_ref().is_some_and(|url| url.starts_with("http://")) {
        settings.push((key(ClientConfigKey::AllowHttp), "true".to_owned()));
    }
    settings
}

/// Returns the settings that have a value.
fn given<K, const N: usize>(
    settings: [(K, &Option<String>); N],
) -> impl Iterator<Item = (K, String)> {
    settings.into_iter().filter_map(|(key, value)| Some((key, value.clone()?)))
}

/// A read of a range of an object's content.
struct RangeRead {
    backend: Arc<Backend>,
    keys: Arc<Keys>,
    object: ObjectInfo,
    range: Range<u64>,
}

/// The verified content of a range, and the downloaded parts of its stored form with their positions.
struct Completed {
    content: Bytes,
    downloads: Vec<(u64, Bytes)>,
}

impl RangeRead {
    async fn read_from_store(self) -> Result<Bytes, ObjectError> {
        let stored = self.download(envelope::stored_range(&self.object, &self.range)).await?;
        self.verify(&stored).await
    }

    /// Downloads only what the cache lacks, and adds it to the cache after its verification.
    ///
    /// The read ends only after that. Until then, the cache in memory lets other readers wait for
    /// this read, so all readers of a range share one download.
    async fn read_through(self, access: Arc<CacheAccess>) -> Result<CachedContent, ObjectError> {
        let read_at = Instant::now();
        let whole = envelope::stored_range(&self.object, &self.range);
        let name = self.object.name.clone();
        let wanted = whole.clone();
        let cached = access.run(move |cache| cache.read(&name, &wanted, read_at)).await.flatten();

        let completed = match cached {
            Some(cached) => self.complete(cached, &access).await?,
            None => None,
        };
        let Completed { content, downloads } = match completed {
            Some(completed) => completed,
            None => {
                let stored = self.download(whole.clone()).await?;
                let content = self.verify(&stored).await?;
                Completed { content, downloads: vec![(whole.start, stored)] }
            }
        };

        let miss_bytes: usize = downloads.iter().map(|(_, stored)| stored.len()).sum();
        add(&access.cache.miss_bytes, miss_bytes);
        add(&access.cache.hit_bytes, (whole.end - whole.start) as usize - miss_bytes);
        if downloads.is_empty() {
            return Ok(CachedContent { content, source: ContentSource::Cache });
        }

        let insert = move |cache: &Arc<DiskCache>| {
            for (position, stored) in downloads {
                cache.insert(&self.object.name, position, &stored, read_at);
            }
        };
        access.run(insert).await;
        Ok(CachedContent { content, source: ContentSource::Store })
    }

    /// Downloads the gaps of a cached range. Returns `None` if the result fails its verification.
    /// The object has then been removed from the cache.
    async fn complete(
        &self,
        CachedRange { mut stored, mut gaps }: CachedRange,
        access: &CacheAccess,
    ) -> Result<Option<Completed>, ObjectError> {
        let Self { keys, object, range, .. } = self;
        if gaps.len() > GAPS_MAX {
            gaps[0].end = gaps[gaps.len() - 1].end;
            gaps.truncate(1);
        }

        let whole = envelope::stored_range(object, range);
        let parts = try_join_all(gaps.iter().map(|gap| self.download(gap.clone()))).await?;
        let mut downloads = Vec::new();
        for (gap, part) in gaps.iter().zip(parts) {
            let buffer = &mut stored[relative(gap, &whole)];
            if part.len() != buffer.len() {
                return Err(ObjectError::truncated(&object.name));
            }
            buffer.copy_from_slice(&part);
            downloads.push((gap.start, part));
        }

        // A download of the whole range tells damage of the cache from that of the object.
        let Ok(content) = keys.open(object, range, &stored) else {
            let name = object.name.clone();
            access.run(move |cache| cache.remove(&name)).await;
            return Ok(None);
        };
        Ok(Some(Completed { content: content.into(), downloads }))
    }

    /// Reads a range of the stored form of the object.
    async fn download(&self, stored_range: Range<u64>) -> Result<Bytes, ObjectError> {
        let backend = &self.backend;
        let name = &self.object.name;
        let path = Path::from(name.as_str());
        backend.count(RequestKind::Get);
        let error = match backend.client.get_range(&path, stored_range.clone()).await {
            Ok(stored) => {
                backend.count_bytes(&backend.counters.received_bytes, stored.len());
                return Ok(stored);
            }
            Err(error) => error,
        };

        // A read beyond the end of a truncated object has no error type of its own, and looks like an
        // outage. So if the store has answered at all, ask for the object's size to tell them apart.
        let converted = convert(name, &error);
        let has_answered = !causes(&error).any(|cause| cause.is::<HttpError>());
        if has_answered && matches!(converted, ObjectError::Unavailable(_)) {
            backend.count(RequestKind::Head);
            if backend.client.head(&path).await.is_ok_and(|meta| meta.size < stored_range.end) {
                return Err(ObjectError::truncated(name));
            }
        }
        Err(converted)
    }

    /// Returns the content of the downloaded blocks, or finds the reason why they are unreadable.
    async fn verify(&self, stored: &[u8]) -> Result<Bytes, ObjectError> {
        let Self { keys, object, range, .. } = self;
        let open_error = match keys.open(object, range, stored) {
            Ok(content) => return Ok(Bytes::from(content)),
            Err(error) => error,
        };

        // The read has failed. The rest only decides whether to report damage or a wrong key.
        let unconfirmed = match keys.find_unknown(object, stored) {
            // Only one block names an unknown key, which can also be damage.
            Some(error @ ObjectError::Corrupt { .. }) => error,
            Some(wrong_key) => return Err(wrong_key),
            None => return Err(open_error),
        };

        // Read the adjacent blocks too. If another one names the same key, the key is wrong.
        let margin = 2 * block_bytes(&object.name);
        let wider = range.start.saturating_sub(margin)..range.end + margin;
        let stored = self.download(envelope::stored_range(object, &wider)).await?;
        Err(keys.find_unknown(object, &stored).unwrap_or(unconfirmed))
    }
}

fn convert(name: &str, error: &object_store::Error) -> ObjectError {
    use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};
    if matches!(error, NotFound { .. }) {
        ObjectError::NotFound(name.to_owned())
    } else if matches!(error, PermissionDenied { .. } | Unauthenticated { .. }) {
        ObjectError::Denied(describe(error))
    } else {
        ObjectError::Unavailable(describe(error))
    }
}

/// Iterates over an error and its sources.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Returns an error and its root cause on one line.
pub fn describe(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let root = causes(error).last();
    if let Some(root) = root.map(ToString::to_string).filter(|root| !text.contains(root)) {
        text = format!("{text}: {root}");
    }
    text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(MESSAGE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use object_store::memory::InMemory;
    use storage_journal::objects::{PendingRequest, UnknownKeys};
    use storage_journal::sim::SimFs;
    use storage_journal::vfs::Vfs as _;

    use super::*;
    use crate::DiskCacheOptions;

    const NAME: &str = "a.4k.pack";
    const BLOCK: usize = 4 << 10;
    const STORED_BLOCK: usize = BLOCK + 32;

    fn keys(secret: Option<u8>) -> Keys {
        Keys::new(secret.map(|byte| [byte; 32]).as_ref().map(|key| &key[..]), &[], false).unwrap()
    }

    fn in_memory(key: Option<u8>) -> RemoteStore {
        let options = StoreOptions { keys: keys(key), ..StoreOptions::default() };
        let client = Arc::new(InMemory::new());
        let backend = Arc::new(Backend { client, counters: Arc::default(), is_directory: true });
        RemoteStore { backend, ..RemoteStore::open("gs://bucket", &options).unwrap() }
    }

    fn put_stored(store: &RemoteStore, stored: Vec<u8>) {
        store.runtime.block_on(store.backend.client.put(&Path::from(NAME), stored.into())).unwrap();
    }

    /// Writes an object with the first key, changes its stored bytes, and reads a range with the second.
    fn read(
        [writer, reader]: [Option<u8>; 2],
        blocks: usize,
        change: impl FnOnce(&mut Vec<u8>),
        range: Range<usize>,
    ) -> Result<Bytes, ObjectError> {
        let mut stored = keys(writer).seal(NAME, &vec![7; blocks * BLOCK]).unwrap();
        change(&mut stored);
        let store = in_memory(reader);
        put_stored(&store, stored);
        let object = ObjectInfo { name: NAME.to_owned(), length: (blocks * BLOCK) as u64 };
        let range = range.start as u64..range.end as u64;
        PendingRequest::start(|done| store.get(&object, range, done)).wait()
    }

    fn is_corrupt(result: &Result<Bytes, ObjectError>) -> bool {
        matches!(result, Err(ObjectError::Corrupt { .. }))
    }

    fn write_noise(stored: &mut [u8]) {
        stored.iter_mut().zip(1..=255).for_each(|(byte, noise)| *byte = noise);
    }

    #[test]
    fn damaged_header_is_not_a_wrong_key() {
        for key in [None, Some(1)] {
            for (blocks, byte) in [(1, 0), (1, 0xff), (3, 0), (3, 0xff)] {
                assert!(is_corrupt(&read([key; 2], blocks, |it| it[..512].fill(byte), 0..1)));
                assert!(is_corrupt(&read([key; 2], blocks, |it| it.fill(byte), 0..1)));
            }
            assert!(is_corrupt(&read([key; 2], 3, |it| write_noise(it), 0..1)));
            read([key; 2], 3, |it| write_noise(it), BLOCK..3 * BLOCK).unwrap();
        }
    }

    #[test]
    fn wrong_key_is_found_beside_a_damaged_block() {
        for keys in [[Some(1), Some(2)], [Some(1), None], [None, Some(1)]] {
            for at in [0, 2 * BLOCK] {
                let found = read(keys, 3, |it| it[STORED_BLOCK..][..512].fill(0), at..at + 1);
                assert!(matches!(found, Err(ObjectError::WrongKey { unconfirmed_id: None, .. })));
            }
        }
    }

    #[test]
    fn unknown_key_of_a_single_block_needs_a_second_object() {
        let noise = read([Some(1); 2], 1, |it| write_noise(it), 0..1).unwrap_err();
        let wrong = read([Some(1), Some(2)], 1, |_| {}, 0..1).unwrap_err();
        let mut unknown = UnknownKeys::default();
        assert_eq!([&noise, &wrong, &wrong].map(|it| unknown.is_loss(it)), [true, true, false]);
    }

    #[test]
    fn truncated_object_is_corrupt() {
        for length in [0, STORED_BLOCK, 2 * STORED_BLOCK + 1] {
            let last = 3 * BLOCK - 1..3 * BLOCK;
            let found = read([None; 2], 3, |it| it.truncate(length), last);
            assert_eq!(found, Err(ObjectError::truncated(NAME)));
        }
    }

    /// A store with a disk cache and one object.
    struct Cached {
        store: RemoteStore,
        disk: Arc<SimFs>,
        object: ObjectInfo,
        content: Vec<u8>,
        stored: Vec<u8>,
    }

    impl Cached {
        const BLOCKS: usize = 16;
        const FILE: &str = "object-cache/0";

        fn new(key: Option<u8>) -> Self {
            let disk = Arc::new(SimFs::new(1));
            let max_idle = Duration::from_secs(3_600);
            let options = DiskCacheOptions { max_bytes: 1 << 20, min_free_bytes: 0, max_idle };
            let disk_cache = Some(CacheAccess::new(DiskCache::new(disk.clone(), options)));
            let store = RemoteStore { disk_cache, ..in_memory(key) };

            let content: Vec<_> = (0..Self::BLOCKS * BLOCK).map(|at| (at % 251) as u8).collect();
            let stored = keys(key).seal(NAME, &content).unwrap();
            put_stored(&store, stored.clone());
            let object = ObjectInfo { name: NAME.to_owned(), length: content.len() as u64 };
            Self { store, disk, object, content, stored }
        }

        /// Reads and checks some blocks. Returns the number of requests and of downloaded blocks.
        fn read(&self, blocks: Range<usize>) -> Result<[u64; 2], ObjectError> {
            let counters = self.store.counters();
            let range = blocks.start * BLOCK + 1..blocks.end * BLOCK - 1;
            let wanted = range.start as u64..range.end as u64;
            let read =
                PendingRequest::start(|done| self.store.get_cached(&self.object, wanted, done));
            let read = read.wait();
            let requests = counters.requests(RequestKind::Get).swap(0, Ordering::Relaxed);
            let bytes = counters.received_bytes.swap(0, Ordering::Relaxed);

            let CachedContent { content, source } = read?;
            assert!(content == self.content[range]);
            assert_eq!(source == ContentSource::Cache, requests == 0);
            Ok([requests, bytes / STORED_BLOCK as u64])
        }
    }

    #[test]
    fn cached_read_downloads_only_the_missing_blocks() {
        let cached = Cached::new(None);
        assert_eq!(cached.read(2..5), Ok([1, 3]));
        assert_eq!(cached.read(3..4), Ok([0, 0]));
        assert_eq!(cached.read(0..8), Ok([2, 5]));
        assert_eq!(cached.read(0..8), Ok([0, 0]));
    }

    #[test]
    fn many_gaps_share_one_download() {
        let cached = Cached::new(None);
        for block in (0..12).step_by(2) {
            cached.read(block..block + 1).unwrap();
        }
        assert_eq!(cached.read(0..11), Ok([1, 9]));
        assert_eq!(cached.read(0..11), Ok([0, 0]));
    }

    #[test]
    fn cache_has_an_encrypted_object_only_as_it_is_stored() {
        let cached = Cached::new(Some(1));
        cached.read(0..Cached::BLOCKS).unwrap();
        assert!(cached.disk.contents(Cached::FILE).unwrap() == cached.stored);
        assert_eq!(cached.read(0..Cached::BLOCKS), Ok([0, 0]));
    }

    #[test]
    fn damaged_or_missing_cache_file_is_a_miss() {
        let damages: [fn(&SimFs); 3] = [
            |disk| assert!(disk.flip_bit(Cached::FILE, STORED_BLOCK + 100, 0)),
            |disk| disk.open(Cached::FILE).unwrap().truncate(100).unwrap(),
            |disk| disk.remove(Cached::FILE).unwrap(),
        ];
        for key in [None, Some(1)] {
            for damage in damages {
                let cached = Cached::new(key);
                cached.read(0..3).unwrap();
                damage(&cached.disk);
                assert_eq!(cached.read(0..3), Ok([1, 3]));
                assert_eq!(cached.read(0..3), Ok([0, 0]));
            }
        }
    }

    #[test]
    fn corrupt_download_is_not_cached() {
        let cached = Cached::new(None);
        let mut corrupt = cached.stored.clone();
        corrupt[STORED_BLOCK + 100] ^= 1;
        put_stored(&cached.store, corrupt);
        cached.read(0..1).unwrap();
        for blocks in [1..2, 0..2] {
            assert!(matches!(cached.read(blocks), Err(ObjectError::Corrupt { .. })));
        }
        assert_eq!(cached.store.disk_cache().unwrap().bytes(), 0);
    }

    #[test]
    fn ordinary_read_neither_fills_nor_uses_the_cache() {
        let cached = Cached::new(None);
        let Cached { store, object, .. } = &cached;
        let get = || PendingRequest::start(|done| store.get(object, 0..1, done)).wait();
        get().unwrap();
        assert_eq!(store.disk_cache().unwrap().bytes(), 0);

        cached.read(0..1).unwrap();
        PendingRequest::start(|done| store.delete(NAME, done)).wait().unwrap();
        assert_eq!(get(), Err(ObjectError::NotFound(NAME.to_owned())));
    }

    #[test]
    fn store_accepts_the_urls_of_all_providers() {
        let options = StoreOptions {
            access_key_id: Some("account".to_owned()),
            request_timeout: Duration::from_secs(1),
            ..StoreOptions::default()
        };
        for url in ["gs://bucket", "az://container/a/b/"] {
            RemoteStore::open(url, &options).unwrap();
        }
        for url in ["bucket", "ftp://bucket", "s3:///prefix", "file://relative"] {
            assert!(RemoteStore::open(url, &options).unwrap_err().contains("invalid URL"), "{url}");
        }
    }
}
