//! The context of an API request: the authenticated caller and its access to the broker.
//!
//! A request with credentials runs as the authenticated user. Until the first user exists, a local
//! request without credentials is anonymous and can also read everything. To prevent cross-site
//! requests and DNS rebinding, a foreign `Origin` is rejected unless `http.allowed_origins` has it,
//! and a foreign `Host` is rejected for anonymous requests.
//!
//! A request without an `Authorization` header can have the cookie of a login session instead. A
//! request for server-sent events can have a ticket.
//!
//! The `Tenant` header selects another tenant. The context then has two broker clients: one for
//! that tenant's data, and one in the caller's own tenant for checking `admin` grants.

use std::sync::Arc;
use std::time::Duration;

use admin_api::{Code, SubscribeQuery, WhoAmI};
use axum::extract::{ConnectInfo, FromRequestParts, Query};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, header};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use broker::{Actor, AuditKind, AuthResult, BanTarget, TenantBroker, TenantHandle};
use broker_api::{
    AccessRequest, Call, ConnId, CoordinatorCommand, Credentials, Notice, PeerInfo, Request,
    RequestError, Secret,
};
use bytes::Bytes;
use driver::CallError;
use driver::websocket::is_loopback_host;
use security::{Action, Grant, Identity, LoginMethod, TenantName};

use super::audit_hook::{self, AuditedAction};
use super::response_memory::PagePermit;
use super::sse::{self, EventRoute};
use super::ticket::{self, Resource, TicketError};
use super::{ApiResult, HttpError, RequestLimits, ServerStatus, body_access, browser};
use crate::login_sessions::LoginSession;
use crate::{Peer, Services, cross_origin};

/// The prefix of a WebSocket subprotocol name that carries a bearer token.
const BEARER: &str = "base64url.bearer.authorization.robustmq.";

/// The header that selects a tenant. Its value is percent-encoded.
pub(super) const TENANT: HeaderName = HeaderName::from_static("tenant");

/// The areas of `admin` grants.
const AREAS: &[&str] = &[
    "alarms",
    "audit",
    #[cfg(feature = "standard")]
    "backups",
    "bans",
    #[cfg(feature = "standard")]
    "cluster",
    "config",
    "connections",
    #[cfg(feature = "standard")]
    "connector-definitions",
    #[cfg(feature = "standard")]
    "connectors",
    "metrics",
    "pipelines",
    "policies",
    "profile",
    "quotas",
    "roles",
    "sites",
    "storage",
    "tenants",
    "trace",
    "usage",
    "users",
];

/// The size of the unread events of a request beyond which further ones are dropped.
const EVENT_BUFFER_BYTES: usize = 1 << 20;

/// Interval at which an idle event stream checks that its login session is still valid.
const SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The identity of a request that the server makes for a caller whom it has already authenticated.
/// It is an extension of the request, so it cannot come from the network.
#[cfg(feature = "standard")]
#[derive(Clone, Debug)]
pub(super) struct Delegated(pub(super) Identity);

/// An extension with the context that a layer has created, so that the handler does not
/// authenticate the request again.
#[cfg(feature = "standard")]
#[derive(Clone, Debug)]
pub(super) struct Authenticated(pub(super) Arc<std::sync::Mutex<Option<ApiResult<ApiContext>>>>);

/// An extension that names the protocol whose data a route serves.
#[cfg(feature = "standard")]
#[derive(Clone, Copy, Debug)]
pub(super) struct RouteProtocol(pub(super) &'static str);

/// The authenticated caller of one request.
#[derive(Debug)]
pub(super) struct ApiContext {
    client: driver::LocalClient,
    /// The client that checks `admin` grants, if `client` has switched to another tenant.
    admin_client: Option<driver::LocalClient>,
    broker: Arc<TenantBroker>,
    /// The tenant of the caller, whichever one it has selected.
    own_tenant: TenantName,
    identity: Identity,
    has_token: bool,
    /// The login session, if the request was authenticated by its cookie.
    session: Option<Arc<LoginSession>>,
    peer: Peer,
    status: Arc<ServerStatus>,
    /// `None` for a request that the server makes as a part of another one.
    limits: Option<RequestLimits>,
}

model::thread_safe!(ApiContext {
    client,
    admin_client,
    broker,
    own_tenant,
    identity,
    has_token,
    session,
    peer,
    status,
    limits,
});

impl FromRequestParts<Arc<ServerStatus>> for ApiContext {
    type Rejection = HttpError;

    /// Authenticates the caller, notes it for the audit log, and selects the requested tenant.
    async fn from_request_parts(
        parts: &mut Parts,
        status: &Arc<ServerStatus>,
    ) -> Result<Self, HttpError> {
        // The routing in `home` may have authenticated this request already.
        #[cfg(feature = "standard")]
        if let Some(Authenticated(slot)) = parts.extensions.remove()
            && let Some(cx) = slot.lock().ok().and_then(|mut slot| slot.take())
        {
            return cx.map(|cx| cx.note_caller_for_audit(parts));
        }

        let (services, peer) = admit_address(status, parts)?;
        let is_cross_origin = admit_origin(services, &parts.headers)?;
        // Handlers read the brokers directly, and a deposed leader must not answer from them.
        if !services.local_clients.confirm().await {
            let text = "this node no longer leads the cluster; retry later";
            return Err(HttpError::new(Code::Unavailable, text));
        }

        // Shard 0 or the RabbitMQ management API has authenticated the caller, and passed the
        // request on with its identity.
        #[cfg(feature = "standard")]
        if let Some(Delegated(identity)) = parts.extensions.remove() {
            return Self::connect(status, peer, identity)?
                .note_caller_for_audit(parts)
                .in_tenant_of(parts)
                .await?
                .admit_request(parts);
        }

        if let Some(identity) = redeem_ticket(services, peer, parts)? {
            let cx = Self::connect(status, peer, identity)?;
            return cx.note_caller_for_audit(parts).in_tenant_of(parts).await?.admit_request(parts);
        }

        let header_credentials = match header(&parts.headers, &header::AUTHORIZATION)? {
            Some(text) => Some(credentials(text)?),
            None => websocket_token(&parts.headers)?,
        };
        let is_bearer = matches!(header_credentials, Some(Credentials::Token(_)));

        // A browser adds its cookies and its saved password even to the requests of other origins.
        if is_cross_origin && header_credentials.is_some() && !is_bearer {
            let text = "a page of another origin cannot authenticate with a password";
            return Err(HttpError::new(Code::PermissionDenied, text).hint("send a Bearer token"));
        }
        let can_use_cookie = header_credentials.is_none() && !is_cross_origin;
        let session =
            if can_use_cookie { browser::find_session(status, peer, &parts.headers) } else { None };

        // An MCP endpoint also accepts the OAuth tokens that were issued for its own URL.
        #[cfg(feature = "standard")]
        let token_audience = services.config.at_startup().agents.resource_at(parts.uri.path());
        #[cfg(not(feature = "standard"))]
        let token_audience = None;
        let identity = match (header_credentials, &session) {
            (Some(credentials), _) => {
                authenticate(services, peer, credentials, token_audience).await?
            }
            (None, Some(session)) => {
                browser::use_session(session, parts)?;
                session.identity.clone()
            }
            (None, None) => anonymous_identity(services, peer, &parts.headers)?,
        };

        let mut cx = Self::connect(status, peer, identity)?;
        cx.has_token |= is_bearer;
        cx.session = session;
        cx.note_caller_for_audit(parts).in_tenant_of(parts).await?.admit_request(parts)
    }
}

/// Admits a request about a login session, which no page of another origin can have.
pub(super) fn admit<'a>(
    status: &'a ServerStatus,
    parts: &Parts,
) -> ApiResult<(&'a Services, Peer)> {
    let admitted = admit_address(status, parts)?;
    check_origin(&parts.headers)?;
    Ok(admitted)
}

/// Checks what all requests must satisfy, with or without credentials: the server has started, and
/// the address is not banned.
fn admit_address<'a>(status: &'a ServerStatus, parts: &Parts) -> ApiResult<(&'a Services, Peer)> {
    let services = status.services.get().ok_or_else(HttpError::not_ready)?;
    let Some(ConnectInfo(peer)) = parts.extensions.get::<ConnectInfo<Peer>>().copied() else {
        return Err(HttpError::new(Code::Internal, "the peer address of the request is unknown"));
    };
    if !services.local_clients.is_address_allowed(peer.address.ip()) {
        return Err(HttpError::new(Code::PermissionDenied, "the caller's address is banned"));
    }
    Ok((services, peer))
}

/// Rejects a page of another origin unless that is allowed. Returns `true` for an allowed one.
fn admit_origin(services: &Services, headers: &HeaderMap) -> ApiResult<bool> {
    let Err(error) = check_origin(headers) else { return Ok(false) };
    let origin = header(headers, &header::ORIGIN)?.unwrap_or_default();
    let allowed_origins = &services.config.at_startup().http.allowed_origins;
    if cross_origin::is_listed(allowed_origins, origin.as_bytes()) {
        return Ok(true);
    }
    Err(error.hint(
        "add the origin to http.allowed_origins; a reverse proxy must pass the Host header unchanged",
    ))
}

/// Returns the identity of the request's ticket, if it has one, and selects the ticket's tenant.
fn redeem_ticket(
    services: &Services,
    peer: Peer,
    parts: &mut Parts,
) -> ApiResult<Option<Identity>> {
    let authorization = header(&parts.headers, &header::AUTHORIZATION)?;
    let Some(sent) = authorization.and_then(|text| text.strip_prefix(ticket::SCHEME)) else {
        return Ok(None);
    };

    let resource = match sse::followed(&parts.method, &parts.uri, &parts.headers) {
        Some(EventRoute::Messages) => {
            let query = Query::<SubscribeQuery>::try_from_uri(&parts.uri);
            Resource::Filter(query.map_err(|error| HttpError::invalid(error.body_text()))?.0.filter)
        }
        Some(EventRoute::Task(id)) => {
            Resource::Task(percent_encoding::percent_decode_str(id).decode_utf8_lossy().into())
        }
        None => return Err(TicketError::Invalid.into()),
    };
    // A ticket stands for a token, so it needs a listener that accepts those.
    let now_ms = service::now_ms();
    let verified = match peer.login_methods.allows(LoginMethod::Builtin) {
        true => ticket::verify(sent, &resource, &services.broker.policy(), now_ms),
        false => Err(TicketError::Invalid),
    };
    let (claims, identity) = verified.inspect_err(|_| {
        services.broker.deny_login(None, peer.address.ip().to_canonical(), now_ms);
    })?;

    parts.headers.remove(TENANT);
    if let Some(tenant) = claims.tenant {
        parts.headers.insert(TENANT, tenant.parse().map_err(|_| TicketError::Invalid)?);
    }
    Ok(Some(identity))
}

/// Connects a broker client for an authenticated identity. Fails if the user is banned or disabled.
fn connect_client(
    services: &Services,
    peer: Peer,
    identity: &Identity,
) -> ApiResult<driver::LocalClient> {
    let Peer { address, encrypted, .. } = peer;
    let origin = PeerInfo { remote: Some(address), encrypted, ..PeerInfo::default() };
    let client = services.local_clients.connect(origin, identity.clone());
    client.ok_or_else(|| authentication_failed(services, peer, Some(&identity.user)))
}

fn tenant_broker(services: &Services, tenant: &TenantName) -> ApiResult<Arc<TenantBroker>> {
    services.tenants.broker(tenant).ok_or_else(|| HttpError::not_found("tenant", tenant.api_name()))
}

impl ApiContext {
    /// Creates the context of an authenticated identity in its own tenant.
    pub(super) fn connect(
        status: &Arc<ServerStatus>,
        peer: Peer,
        identity: Identity,
    ) -> ApiResult<Self> {
        let services = status.services.get().ok_or_else(HttpError::not_ready)?;
        let client = connect_client(services, peer, &identity)?;
        // Take the tenant from the client, so that it agrees with the grants even while the user is
        // moved.
        let own_tenant = client.with_handle(|handle, conn| handle.caller(conn).tenant);
        Ok(Self {
            client,
            admin_client: None,
            broker: tenant_broker(services, &own_tenant)?,
            own_tenant,
            // A token can also be sent as a password. A built-in token has a digest, and a JWT has
            // an expiry.
            has_token: identity.credential_digest.is_some() || identity.expires_ms.is_some(),
            identity,
            session: None,
            limits: None,
            peer,
            status: status.clone(),
        })
    }

    /// Names the caller and its current tenant for the audit event of the request.
    fn note_caller_for_audit(self, parts: &Parts) -> Self {
        audit_hook::set_caller(parts, self.actor(), &self.broker);
        self
    }

    /// Authorizes the body of the request, and counts the request against the caller's share.
    fn admit_request(mut self, parts: &Parts) -> ApiResult<Self> {
        self = self.note_caller_for_audit(parts);
        self.limits = parts.extensions.get().cloned();
        if let Some(limits) = &self.limits {
            limits.admit(&self.identity.user, body_access::authorize(&self, parts)?)?;
            if sse::followed(&parts.method, &parts.uri, &parts.headers).is_some() {
                limits.reserve_reader(sse::READER_BYTES)?;
            }
        }
        Ok(self)
    }

    /// Charges the buffer for the events of a subscription or a trace.
    pub(super) fn reserve_events(&self) -> ApiResult<()> {
        if let Some(limits) = &self.limits {
            limits.reserve(EVENT_BUFFER_BYTES)?;
        }
        self.client.set_event_buffer(EVENT_BUFFER_BYTES);
        Ok(())
    }

    /// Switches to the tenant that the `Tenant` header names, or else to that of the route's protocol.
    async fn in_tenant_of(mut self, parts: &Parts) -> ApiResult<Self> {
        let named = header(&parts.headers, &TENANT)?;
        #[cfg(feature = "standard")]
        if named.is_none()
            && let Some(RouteProtocol(protocol)) = parts.extensions.get().copied()
            && let Some(tenant) = self.tenant_of_protocol(protocol)?
        {
            self.select_tenant(&tenant).await?;
        }
        if let Some(name) = named {
            self.select_tenant(&percent_encoding::percent_decode_str(name).decode_utf8_lossy())
                .await?;
        }
        crate::shards::refresh(&self.broker).await;
        Ok(self)
    }

    /// Returns the tenant that a client of a protocol would get in place of the caller's own one.
    #[cfg(feature = "standard")]
    pub(super) fn tenant_of_protocol(&self, protocol: &str) -> ApiResult<Option<String>> {
        if self.confined_to().is_some() {
            return Ok(None);
        }
        Ok(self
            .services()?
            .config
            .node()
            .tenant_of_protocol(protocol)
            .map(|tenant| tenant.grant_name().to_owned()))
    }

    /// Returns the address and the identity of the caller.
    pub(super) fn caller(&self) -> (Peer, Identity) {
        (self.peer, self.identity.clone())
    }

    /// Switches to the data of a tenant. An empty name and `/` keep the current tenant.
    pub(super) async fn select_tenant(&mut self, name: &str) -> ApiResult<()> {
        let tenant = TenantName::from(name);
        if tenant.is_default() {
            return Ok(());
        }

        let rejected = |error: CallError| {
            let hint = "this requires the grant `allow describe admin tenants.NAME`";
            HttpError::from(error).for_resource("tenant", name).hint(hint)
        };
        let select =
            Request::Access(AccessRequest::SelectTenant(Bytes::copy_from_slice(name.as_bytes())));
        // `/` switches nothing, but the broker still checks that the caller may use its own tenant.
        if name == security::DEFAULT_TENANT {
            return self.client.request(select).await.map(drop).map_err(rejected);
        }

        // Only a caller who could select the tenant learns that it does not exist.
        self.broker = tenant_broker(self.services()?, &tenant).map_err(|not_found| {
            let is_in_default_tenant = self.broker.tenant().is_default();
            if is_in_default_tenant && self.can_describe(&format!("tenants.{name}")) {
                not_found
            } else {
                rejected(CallError::Rejected(RequestError::PermissionDenied))
            }
        })?;
        // This second client stays in the caller's own tenant, and checks the `admin` grants there.
        self.admin_client = Some(connect_client(self.services()?, self.peer, &self.identity)?);
        self.client.request(select).await.map(drop).map_err(rejected)
    }

    /// Waits for the permit that a handler needs before it reads a page of messages.
    pub(super) async fn page_permit(&self) -> PagePermit {
        self.status.responses.clone().page_permit(self.identity.user.clone()).await
    }

    /// Ends the login sessions that a change of the policy has made invalid, so that they stay
    /// ended if the change is undone.
    pub(super) fn prune_login_sessions(&self) -> ApiResult<()> {
        self.status.logins.prune(&self.services()?.broker.policy(), driver::read_clocks());
        Ok(())
    }

    /// Sends a request to the broker.
    pub(super) async fn request<T>(&self, call: impl Into<Call<T>>) -> Result<T, HttpError> {
        self.client.request(call).await.map_err(|error| self.explain(error.into()))
    }

    /// Sends a command to a coordinator, whose response `read` decodes to tell success from failure.
    pub(super) async fn call_coordinator<T>(
        &self,
        command: CoordinatorCommand,
        read: impl FnOnce(Bytes) -> Result<T, RequestError>,
    ) -> Result<T, HttpError> {
        let result = self.client.request(Call::coordinator(command)).await;
        let result = result.and_then(|reply| read(reply).map_err(CallError::Rejected));
        result.map_err(|error| self.explain(error.into()))
    }

    /// Applies the caller's rate quotas to a message for a mailbox or an agent.
    #[cfg(feature = "standard")]
    pub(super) async fn admit_message(&self, bytes: usize) -> Result<(), HttpError> {
        Ok(self.client.admit_message(bytes).await?)
    }

    /// Sends a request whose reply is not needed.
    pub(super) fn send_oneway(&self, request: Request) {
        drop(self.client.send(request));
    }

    /// Describes the caller to the functions of a protocol.
    pub(super) fn protocol_peer(&self) -> ApiResult<broker_api::Peer> {
        let mut seed = broker_api::Seed([0; 32]);
        getrandom::fill(&mut seed.0).map_err(|_| HttpError::internal())?;
        Ok(broker_api::Peer {
            remote: self.peer.address,
            local: self.peer.address,
            listener_port: 0,
            seed,
            conn: self.with_handle(|_, conn| conn),
            auth_required: false,
            encrypted: self.peer.encrypted,
            node: self.services()?.config.node(),
        })
    }

    /// Runs a query on the broker handle with the caller's connection id. Other requests wait
    /// meanwhile.
    pub(super) fn with_handle<R>(&self, read: impl FnOnce(&mut TenantHandle, ConnId) -> R) -> R {
        self.client.with_handle(read)
    }

    /// Returns the server's components, or an error during startup.
    pub(super) fn services(&self) -> Result<&Services, HttpError> {
        self.status.services.get().ok_or_else(HttpError::not_ready)
    }

    /// Returns the way to the leaders of the shards, if this is a cluster node.
    #[cfg(feature = "standard")]
    pub(super) fn cluster(&self) -> Option<&crate::ClusterFront> {
        self.status.cluster.get().map(|front| &**front)
    }

    /// Returns the status of the kernel that serves the request.
    pub(super) fn status(&self) -> &ServerStatus {
        &self.status
    }

    /// Returns the broker of the selected tenant.
    pub(super) fn broker(&self) -> &Arc<TenantBroker> {
        &self.broker
    }

    /// Returns `true` if the request covers this tenant. That of a user of the default tenant covers all
    /// tenants, unless it has a `Tenant` header.
    pub(super) fn includes_tenant(&self, tenant: &str) -> bool {
        self.broker.tenant().named().is_none_or(|own| own == tenant)
    }

    /// Returns the named tenant to which the caller belongs, and which it cannot leave.
    pub(super) fn confined_to(&self) -> Option<&TenantName> {
        Some(&self.own_tenant).filter(|tenant| !tenant.is_default())
    }

    /// Returns the users, roles and quotas that the caller's tenant can see.
    pub(super) fn visible_policy(&self) -> security::AccessPolicy {
        self.broker.policy().visible_in(&self.own_tenant)
    }

    /// Like [`Self::visible_policy`], but fails unless the caller can read this admin area.
    pub(super) fn describe_policy(&self, area: &str) -> ApiResult<security::AccessPolicy> {
        self.require_describe(area).map(|_| self.visible_policy())
    }

    /// Returns the broker client of the selected tenant.
    pub(super) fn client(&self) -> &driver::LocalClient {
        &self.client
    }

    /// Returns the client that checks `admin` grants.
    fn admin_client(&self) -> &driver::LocalClient {
        self.admin_client.as_ref().unwrap_or(&self.client)
    }

    /// Returns the user name, which is empty for an anonymous caller.
    pub(super) fn user(&self) -> &str {
        &self.identity.user
    }

    /// Returns `true` if the ban would apply to the caller.
    pub(super) fn is_banned_by(&self, banned: &BanTarget) -> bool {
        match banned {
            BanTarget::User(name) => *name == *self.identity.user,
            BanTarget::Address(network) => network.contains(self.peer.address.ip()),
            BanTarget::Client(_) => false,
        }
    }

    /// Returns `true` if the caller authenticated with a token instead of a password.
    pub(super) fn has_token(&self) -> bool {
        self.has_token
    }

    /// Returns `true` unless all grants of the caller come from its built-in user. A local
    /// credential would not have the others, so it could escape a deny, also a later one.
    pub(super) fn has_external_grants(&self) -> bool {
        let identity = &self.identity;
        let policy = self.broker().policy();
        let is_own =
            |role| policy.user(&identity.user).is_some_and(|user| user.roles.contains(role));
        let is_local =
            identity.builtin && identity.grants.is_empty() && identity.roles.iter().all(is_own);
        !is_local && !identity.is_anonymous()
    }

    /// Returns `true` if the caller can list and delete this token of its user without a grant. A
    /// login that can have fewer permissions than its user owns only the token that it has used.
    pub(super) fn owns_token(&self, digest: &[u8]) -> bool {
        let is_restricted = self.identity.scope.is_some() || self.has_external_grants();
        !is_restricted || self.identity.credential_digest.as_deref() == Some(digest)
    }

    /// Returns `true` if the caller can read this admin area. A denial is not audited.
    pub(super) fn can_describe(&self, area: &str) -> bool {
        self.admin_client().has_permission(Action::Describe, area)
    }

    /// Returns the caller in its own tenant, where its `admin` grants are checked.
    pub(super) fn admin_caller(&self) -> service::Caller {
        service::Caller::of(self.admin_client())
    }

    /// Returns `true` if the caller gets the texts of an admin area that can name any object. The
    /// area of all parts of the server is `alarms`.
    pub(super) fn can_see_details(&self, area: &str) -> bool {
        self.can_describe(area) && !self.admin_caller().permissions.hides_objects()
    }

    /// Returns `true` if the caller can change this admin area.
    pub(super) fn can_alter(&self, area: &str) -> bool {
        self.admin_client().has_permission(Action::Alter, area)
    }

    /// Fails unless the caller can read this admin area.
    pub(super) fn require_describe(&self, area: &str) -> Result<&Services, HttpError> {
        self.require(Action::Describe, area)
    }

    /// Fails unless the caller can change this admin area.
    pub(super) fn require_alter(&self, area: &str) -> Result<&Services, HttpError> {
        self.require(Action::Alter, area)
    }

    fn require(&self, action: Action, area: &str) -> Result<&Services, HttpError> {
        if self.admin_client().authorize(action, area).is_err() {
            let text = format!("permission denied: cannot {} admin {area}", action.as_str());
            let mut hint =
                format!("this requires the grant `allow {} admin {area}`", action.as_str());
            if self.confined_to().is_some() && !security::is_tenant_area(action, area) {
                hint += " and a user of the default tenant";
            }

            let error = HttpError::new(Code::PermissionDenied, text);
            return Err(self.explain(error.hint(hint)));
        }
        self.services()
    }

    /// Turns 403 into 401 for an anonymous caller, which exists only as long as no user does.
    pub(super) fn explain(&self, error: HttpError) -> HttpError {
        if self.identity.is_anonymous() { error.require_setup() } else { error }
    }

    /// Waits for the next delivery or notice. The end of the login session is reported like a
    /// kick. This method is cancel safe.
    pub(super) async fn next(&self) -> driver::LocalEvent {
        let (Some(session), Some(services)) = (&self.session, self.status.services()) else {
            return self.client.next().await;
        };

        let is_valid = || session.is_valid(&services.broker.policy(), driver::read_clocks());
        while is_valid() {
            let event = tokio::time::timeout(SESSION_CHECK_INTERVAL, self.client.next()).await;
            // The session can have ended during the wait.
            if let Ok(event) = event
                && is_valid()
            {
                return event;
            }
        }
        driver::LocalEvent::Notice(Notice::Kicked)
    }

    /// Completes when the caller has lost its access, or its broker stops. It discards all other
    /// events, and is cancel safe.
    pub(super) async fn ended(&self) {
        use Notice::{BrokerClosed, Draining, Kicked};
        while !matches!(
            self.next().await,
            driver::LocalEvent::Notice(Kicked | BrokerClosed | Draining)
        ) {}
    }

    /// Starts a change in the selected tenant, which is recorded in the audit log when it ends.
    pub(super) fn begin_audit(&self, action: String) -> AuditedAction {
        AuditedAction::new(self.broker.clone(), AuditKind::Change, &self.actor(), action)
    }

    /// Like [`Self::begin_audit`], for a change of the whole server, which no tenant may see.
    pub(super) fn begin_server_audit(&self, action: String) -> ApiResult<AuditedAction> {
        let broker = self.services()?.broker.clone();
        Ok(AuditedAction::new(broker, AuditKind::Change, &self.actor(), action))
    }

    /// Records an action in the selected tenant in the audit log.
    pub(super) fn audit(&self, kind: AuditKind, action: String) {
        AuditedAction::new(self.broker.clone(), kind, &self.actor(), action).record();
    }

    /// Records a change of the whole server in the audit log.
    pub(super) fn audit_server(&self, action: String) -> ApiResult<()> {
        self.begin_server_audit(action).map(drop)
    }

    /// Returns the caller's identity and address for the audit log.
    pub(super) fn actor(&self) -> Actor {
        let address = Some(self.peer.address.ip().to_canonical());
        Actor { identity: Arc::new(self.identity.clone()), address }
    }

    /// Describes the caller with its roles, its direct grants and the admin areas that it can use.
    pub(super) fn describe(&self) -> WhoAmI {
        let builtin_user = match self.status.services.get() {
            Some(services) if self.identity.builtin => {
                services.broker.policy().user(&self.identity.user).cloned()
            }
            Some(_) | None => None,
        };
        let policy = self.status.services().map(|services| services.broker.policy());
        let roles = policy.unwrap_or_default().roles_of(&self.identity);

        let mut grants: Vec<String> = self.identity.grants.iter().map(Grant::to_string).collect();
        if let Some(user) = builtin_user {
            grants.extend(user.grants.iter().map(Grant::to_string));
        }
        // A token with a scope has only the grants of its roles.
        if self.identity.scope.is_some() {
            grants.clear();
        }

        let areas = |action| {
            let allowed = |area: &&str| self.admin_client().has_permission(action, area);
            AREAS.iter().copied().filter(allowed).map(str::to_owned).collect()
        };
        let tenant = |services: &Services| {
            services.broker.policy().tenant(&self.identity).api_name().to_owned()
        };
        WhoAmI {
            user: self.identity.user.to_string(),
            roles,
            grants,
            address: self.peer.address.to_string(),
            tenant: self.status.services().map(tenant).unwrap_or_default(),
            can_describe: areas(Action::Describe),
            can_alter: areas(Action::Alter),
        }
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, HttpError> {
    let mut all = headers.get_all(name).iter();
    let first = all.next();
    let second = all.next();
    match (first.map(|value| value.to_str()), second) {
        (None, _) => Ok(None),
        (Some(Ok(text)), None) => Ok(Some(text)),
        (Some(_), _) => {
            Err(HttpError::invalid(format!("the {name} header is repeated or is not ASCII")))
        }
    }
}

/// Rejects cross-origin requests, even if the browser attaches stored credentials.
pub(super) fn check_origin(headers: &HeaderMap) -> Result<(), HttpError> {
    let Some(origin) = header(headers, &header::ORIGIN)? else { return Ok(()) };
    let host = header(headers, &header::HOST)?.unwrap_or_default();
    match origin.split_once("://") {
        Some((_, from)) if !host.is_empty() && from.eq_ignore_ascii_case(host) => Ok(()),
        _ => {
            let text = format!("cross-origin requests from {origin} are not allowed");
            let hint = "a reverse proxy must pass the Host header unchanged";
            Err(HttpError::new(Code::PermissionDenied, text).hint(hint))
        }
    }
}

/// Returns the anonymous identity if no user exists, the request is local and its `Host` is a
/// loopback name. The cluster secret or `allow_remote_without_authentication` replaces the last two
/// conditions, but the setting does not admit DNS rebinding.
pub(super) fn anonymous_identity(
    services: &Services,
    peer: Peer,
    headers: &HeaderMap,
) -> Result<Identity, HttpError> {
    let is_trusted = !services.local_auth_required
        && peer.login_methods.allows(LoginMethod::Anonymous)
        && (is_local(peer, headers) || !services.remote_auth_required);
    if services.requires_login() || !(is_trusted || peer.has_cluster_secret) {
        return Err(authentication_required());
    }

    let host = header(headers, &header::HOST)?.unwrap_or_default();
    let (is_allowed, allowed) = if services.remote_auth_required {
        (is_loopback_host(host), "the host localhost")
    } else {
        (!is_public_name(host), "an IP address or a local host name")
    };
    if !is_allowed && !peer.has_cluster_secret {
        let text = format!("a request without credentials must use {allowed}, not {host:?}");
        return Err(HttpError::new(Code::Unauthenticated, text).hint(AUTH_HINT));
    }

    let grant = if services.is_open_dev { "allow all admin **" } else { "allow describe admin **" };
    let grants = vec![grant.parse().expect("a valid grant")].into();
    Ok(Identity { grants, ..Identity::anonymous() })
}

/// Returns `true` if the public DNS can resolve a `Host` header. A web page with that name could then
/// send the request through DNS rebinding, and neither its address nor its headers would show that.
fn is_public_name(host: &str) -> bool {
    // Kubernetes uses `svc` and `local`.
    const PRIVATE_DOMAINS: [&str; 4] = ["internal", "local", "localhost", "svc"];

    let name = host.split_once(':').map_or(host, |(name, _port)| name);
    let Some((_, last_label)) = name.rsplit_once('.') else { return false };
    let is_private = PRIVATE_DOMAINS.iter().any(|domain| last_label.eq_ignore_ascii_case(domain));
    !is_private && name.parse::<std::net::Ipv4Addr>().is_err()
}

/// Returns `true` if a protocol client in the place of this caller would have to log in, or if the
/// request can come from a web page through DNS rebinding.
pub(super) fn needs_credentials(node: &crate::NodeServices, parts: &Parts) -> bool {
    let peer = parts.extensions.get::<ConnectInfo<Peer>>();
    let is_required =
        if is_local_request(parts) { node.local_auth_required } else { node.remote_auth_required };
    let can_be_rebound =
        header(&parts.headers, &header::HOST).map_or(true, |host| host.is_some_and(is_public_name));
    is_required
        || can_be_rebound
        || peer.is_some_and(|peer| !peer.login_methods.allows(LoginMethod::Anonymous))
}

/// Returns `true` if both the peer and the `Host` header are local. The second check prevents DNS
/// rebinding.
pub(super) fn is_local_request(parts: &Parts) -> bool {
    let peer = parts.extensions.get::<ConnectInfo<Peer>>();
    peer.is_some_and(|ConnectInfo(peer)| is_local(*peer, &parts.headers))
        && header(&parts.headers, &header::HOST)
            .is_ok_and(|host| host.is_some_and(is_loopback_host))
}

/// Returns `true` if the peer is a local program and not a proxy, which could forward any client.
fn is_local(peer: Peer, headers: &HeaderMap) -> bool {
    peer.address.ip().to_canonical().is_loopback()
        && !driver::websocket::PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
}

const AUTH_HINT: &str =
    "send a user and password (Basic) or a token (Bearer) in the Authorization header";

fn authentication_required() -> HttpError {
    HttpError::new(Code::Unauthenticated, "authentication required").hint(AUTH_HINT)
}

/// Audits a failed authentication and returns its error. `user` is the user name, if it is known.
fn authentication_failed(services: &Services, peer: Peer, user: Option<&str>) -> HttpError {
    let address = peer.address.ip().to_canonical();
    services.broker.deny_login(user, address, driver::read_clocks().unix_ms);
    HttpError::new(Code::Unauthenticated, "authentication failed: invalid credentials")
        .hint(AUTH_HINT)
}

/// Parses an `Authorization` header.
pub(super) fn credentials(text: &str) -> Result<Credentials, HttpError> {
    let unknown = || HttpError::invalid("invalid Authorization header").hint(AUTH_HINT);
    let (scheme, rest) = text.split_once(' ').ok_or_else(unknown)?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Ok(Credentials::Token(Secret(Bytes::copy_from_slice(rest.trim().as_bytes()))));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return Err(unknown());
    }
    let pair = Bytes::from(STANDARD.decode(rest.trim()).map_err(|_| unknown())?);
    let colon = pair.iter().position(|byte| *byte == b':').ok_or_else(unknown)?;
    let user = pair.slice(..colon);
    let password = Secret(pair.slice(colon + 1..));
    Ok(Credentials::Password { user, password })
}

/// Extracts a token from the offered WebSocket subprotocols, as Kubernetes does, because browsers
/// cannot set `Authorization` on a WebSocket.
fn websocket_token(headers: &HeaderMap) -> ApiResult<Option<Credentials>> {
    let offered = header(headers, &header::SEC_WEBSOCKET_PROTOCOL)?.unwrap_or_default();
    let Some(token) = offered.split(',').find_map(|name| name.trim().strip_prefix(BEARER)) else {
        return Ok(None);
    };
    let token = URL_SAFE_NO_PAD.decode(token);
    let token = token.map_err(|_| {
        HttpError::invalid("the token in the WebSocket subprotocol is not valid base64url")
            .hint(AUTH_HINT)
    })?;
    Ok(Some(Credentials::Token(Secret(token.into()))))
}

/// Authenticates credentials with the same service as the protocols.
pub(super) async fn authenticate(
    services: &Services,
    peer: Peer,
    credentials: Credentials,
    resource: Option<String>,
) -> ApiResult<Identity> {
    let policy = services.broker.policy();
    let Peer { address, encrypted, login_methods, .. } = peer;
    let origin = PeerInfo { remote: Some(address), encrypted, certificate: None, login_methods };
    match services.auth.identify(origin, credentials, resource, policy).await {
        AuthResult::Success(identity, _) => Ok(identity),
        AuthResult::Failure(user) => Err(authentication_failed(services, peer, user.as_deref())),
        AuthResult::Challenge(_) => Err(HttpError::internal()),
        AuthResult::Unavailable => Err(HttpError::new(
            Code::Unavailable,
            "authentication is unavailable or throttled after repeated failures; retry later",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_host_accepts_only_local_names() {
        for host in ["localhost", "LOCALHOST:8088", "127.0.0.1:1", "[::1]:80", "127.9.9.9"] {
            assert!(is_loopback_host(host), "{host}");
        }
        for host in ["", "example.org", "localhost.example.org:80", "10.0.0.1", "[::2]:80"] {
            assert!(!is_loopback_host(host), "{host}");
        }
    }

    #[test]
    fn request_through_local_proxy_is_not_local() {
        let peer = |address: &str| {
            let address = address.parse().expect("an address");
            Peer {
                address,
                encrypted: false,
                login_methods: security::LoginMethods::default(),
                has_cluster_secret: false,
            }
        };
        assert!(is_local(peer("127.0.0.1:5"), &HeaderMap::new()));
        assert!(!is_local(peer("10.0.0.1:5"), &HeaderMap::new()));
        for name in ["Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Real-IP"] {
            let name: HeaderName = name.parse().expect("a name");
            let headers = HeaderMap::from_iter([(name, "x".parse().expect("a value"))]);
            assert!(!is_local(peer("127.0.0.1:5"), &headers), "{headers:?}");
        }
    }

    #[test]
    fn cross_origin_request_is_rejected() {
        let check = |origin: &'static str| {
            let origin = (header::ORIGIN, origin.parse().expect("a value"));
            let host = (header::HOST, "localhost:8088".parse().expect("a value"));
            check_origin(&HeaderMap::from_iter([origin, host])).is_ok()
        };
        assert!(check("http://localhost:8088") && check("https://localhost:8088"));
        for foreign in ["null", "http://localhost:80", "http://evil.example", ""] {
            assert!(!check(foreign), "{foreign}");
        }
    }

    #[test]
    fn only_addresses_and_local_names_are_safe_from_dns_rebinding() {
        for host in ["broker:8088", "10.0.0.5", "10.0.0.5:80", "[::1]:80", "host.docker.internal:1"]
        {
            assert!(!is_public_name(host), "{host}");
        }
        for host in ["evil.example", "evil.example:8088", "10.0.0.5.evil.example", "evil.example."]
        {
            assert!(is_public_name(host), "{host}");
        }
    }
}
