//! Starts mirrors, sources and edge synchronization (ADR 56).

use std::sync::Arc;
use std::time::Duration;

use leafnode::{LeafLinkEvent, LeafLinks};
use mirror::{Hub, HubSettings, Site, SiteSettings, SourceService};
use service::ServiceContext;

use config::{Config, ManagedSettings};

/// Returns the last settings from the hub, so that their filters apply before clients can connect.
fn managed_settings(context: &ServiceContext, config: &Config) -> Option<SiteSettings> {
    if config.sync.managed.is_empty() {
        return None;
    }
    let stored = context.block_on(Duration::from_secs(5), HubSettings::read(context))?.ok()?;
    ManagedSettings::parse(&stored.text).ok()?.for_site(&config.sync).ok()
}

/// The services that copy records between streams and servers.
#[derive(Clone, Debug)]
pub struct Replication {
    /// The mirrors and sources of all streams.
    pub sources: Arc<SourceService>,
    /// The service that the sites of this hub call.
    pub hub: Arc<Hub>,
    /// The synchronization with a hub, if this server is a site.
    pub site: Option<Arc<Site>>,
    links: Arc<LeafLinks>,
}

impl Replication {
    /// Starts the services.
    ///
    /// # Errors
    ///
    /// Returns a message if the streams of a site cannot be set up.
    pub fn start(
        context: &ServiceContext,
        config: &Config,
        links: Arc<LeafLinks>,
    ) -> Result<Self, String> {
        let message_bytes =
            usize::try_from(config.limits.max_message_bytes.0).unwrap_or(usize::MAX);
        let settings = config.site_settings().map_err(|(key, text)| format!("{key}: {text}"))?;
        // A site belongs to the default tenant.
        let settings = settings.filter(|_| context.is_home(""));
        let site = settings.map(|of_file| {
            let start = |settings| Site::start(context, settings, message_bytes);
            // `ManagedSite` reports why the settings of the hub no longer apply.
            let managed = managed_settings(context, config).and_then(|stored| start(stored).ok());
            managed.map_or_else(|| start(of_file), Ok)
        });
        let site = site.transpose().map_err(|error| format!("failed to start sync: {error}"))?;
        if let Some(site) = site.clone() {
            links.watch(Box::new(move |event| {
                let (LeafLinkEvent::Up(link) | LeafLinkEvent::Down(link)) = event;
                if link.remote == Some(broker_api::SYNC_SERVICE) {
                    site.on_link(matches!(event, LeafLinkEvent::Up(_)));
                }
            }));
        }
        let silent_after = config.sync.silent_after.0.map(|time| Duration::from_millis(time.0));
        let hub = Hub::new(context.clone(), message_bytes, silent_after);
        let protocol = super::protocols::all().iter().position(|own| own.name() == leafnode::NAME);
        if config
            .listeners()
            .any(|listener| Some(listener.protocol) == protocol && !listener.endpoints.0.is_empty())
        {
            context.spawn(hub.clone().load_all());
        }
        Ok(Self { sources: SourceService::start(context.clone()), hub, site, links })
    }

    /// Returns the state of this server if it is a site. While it is offline, its error can be the
    /// reason why the link is down, such as a refused login.
    pub fn own_site(&self) -> Option<admin_api::Site> {
        let mut site = self.site.as_ref()?.status();
        if site.state == admin_api::SiteState::Offline && site.error.is_none() {
            let remote = self.links.remotes().remove(broker_api::SYNC_SERVICE);
            site.error = remote
                .and_then(|remote| remote.error)
                .map(|error| format!("not connected: {error}"));
        }
        Some(site)
    }
}
