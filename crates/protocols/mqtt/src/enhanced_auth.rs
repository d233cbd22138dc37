//! Enhanced authentication (MQTT 5.0 §4.12). AUTH packets carry a SASL exchange, first before
//! CONNACK and again whenever the client re-authenticates.
//!
//! ```text
//! Idle --CONNECT or AUTH 0x19--> Verifying --success: CONNACK or AUTH 0x00--> Idle
//!                                 ^    '--challenge: AUTH 0x18--> Challenged
//!                                 '----------AUTH 0x18---------------'
//! ```
//!
//! The broker verifies the credentials.

use broker_api::{AccessRequest, Authenticate, Credentials, Reply, Secret};
use bytes::Bytes;
use mqtt_codec::{Auth, Binary, MqttString, Packet, Properties, ReasonCode};

use crate::context::{Context, DisconnectCause, PacketWriter, RequestKind};
use crate::error::auth_failure;

/// The supported authentication methods, which are SASL mechanism names.
const METHODS: [&str; 2] = ["SCRAM-SHA-256", "SCRAM-SHA-512"];

/// The enhanced authentication state of a connection.
#[derive(Debug)]
pub(crate) struct EnhancedAuth {
    method: &'static str,
    /// The client identifier, for grants that refer to it.
    client: Bytes,
    /// The authenticated user.
    user: Option<Bytes>,
    state: AuthStep,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AuthStep {
    Idle,
    Verifying,
    Challenged,
}

impl EnhancedAuth {
    /// Creates the state for an authentication method. Returns `None` if the method is not
    /// supported.
    pub(crate) fn new(method: &MqttString, client: Bytes) -> Option<Self> {
        let method = METHODS.into_iter().find(|known| method == known)?;
        Some(Self { method, client, user: None, state: AuthStep::Idle })
    }

    /// Returns `true` while the server waits for the client's response to a challenge.
    pub(crate) fn is_challenged(&self) -> bool {
        self.state == AuthStep::Challenged
    }

    /// Forwards the client's authentication data to the broker. Without data, sends an empty
    /// challenge instead.
    pub(crate) fn authenticate(
        &mut self,
        data: Option<&Binary>,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        let Some(data) = data else {
            self.challenge(Bytes::new(), writer, cx);
            return;
        };

        self.state = AuthStep::Verifying;
        let message = Secret(Bytes::copy_from_slice(data.as_bytes()));
        let credentials = Credentials::Sasl { mechanism: self.method.into(), message };
        let request = Authenticate::new(credentials, self.client.clone());
        cx.out.send_request(RequestKind::Auth.request_id(0), AccessRequest::Authenticate(request));
    }

    fn challenge(&mut self, data: Bytes, writer: PacketWriter, cx: &mut Context<'_>) {
        self.state = AuthStep::Challenged;
        self.send(ReasonCode::ContinueAuthentication, data, writer, cx); // [MQTT-4.12.0-2]
    }

    /// Handles an AUTH packet.
    pub(crate) fn packet(
        &mut self,
        auth: &Auth,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        let expected = match self.state {
            AuthStep::Idle => Some(ReasonCode::ReAuthenticate),
            AuthStep::Challenged => Some(ReasonCode::ContinueAuthentication), // [MQTT-4.12.0-3]
            AuthStep::Verifying => None,
        };
        let properties = auth.properties.as_deref();
        let method = properties.and_then(|properties| properties.authentication_method.as_ref());
        // [MQTT-4.12.0-5] [MQTT-4.12.1-1]
        if Some(auth.code) != expected || method.is_none_or(|method| *method != self.method) {
            return Err(DisconnectCause::violation(
                ReasonCode::ProtocolError,
                "unexpected AUTH reason code or authentication method",
            ));
        }

        let data = properties.and_then(|properties| properties.authentication_data.as_ref());
        self.authenticate(data, writer, cx);
        Ok(())
    }

    /// Handles the broker's reply. Returns the mechanism's final message on success, or `None` if
    /// another challenge was sent.
    ///
    /// # Errors
    ///
    /// Returns a reason code and text if authentication failed or yielded a different user than
    /// before.
    pub(crate) fn on_reply(
        &mut self,
        reply: Reply,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<Option<Bytes>, (ReasonCode, &'static str)> {
        if let Reply::Challenge(data) = reply {
            self.challenge(data, writer, cx);
            return Ok(None);
        }
        let Reply::Authenticated(identity) = reply else {
            let wrong = (ReasonCode::NotAuthorized, "authentication failed: invalid credentials");
            return Err(auth_failure(&reply, wrong));
        };

        self.state = AuthStep::Idle;
        let previous_user = self.user.replace(identity.user.clone());
        if previous_user.is_some_and(|previous| previous != identity.user) {
            return Err((
                ReasonCode::NotAuthorized,
                "re-authentication as a different user is not allowed",
            ));
        }
        Ok(Some(identity.final_message))
    }

    /// Sends the AUTH that confirms a successful re-authentication.
    pub(crate) fn confirm(&self, last: Bytes, writer: PacketWriter, cx: &mut Context<'_>) {
        self.send(ReasonCode::Success, last, writer, cx);
    }

    fn send(&self, code: ReasonCode, data: Bytes, writer: PacketWriter, cx: &mut Context<'_>) {
        let mut properties = Box::<Properties>::default();
        self.set_properties(data, &mut properties);
        writer.send(&Packet::Auth(Auth { code, properties: Some(properties) }), cx);
    }

    /// Sets the authentication method and data in a packet's properties [MQTT-4.12.0-5].
    pub(crate) fn set_properties(&self, data: Bytes, properties: &mut Properties) {
        properties.authentication_method = Some(MqttString::from_static(self.method));
        properties.authentication_data = Binary::new(data).ok().filter(|data| !data.is_empty());
    }
}
