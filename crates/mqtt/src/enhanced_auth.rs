//! Enhanced authentication (MQTT 5.0 §4.12): AUTH packets carry the messages of a SASL mechanism, in
//! place of CONNACK at first, and again whenever the client likes.
//!
//! ```text
//!        CONNECT                    let in: CONNACK
//! Idle --AUTH 0x19--> Asked --------let in: AUTH 0x00--> Idle
//!                     ^   '--a challenge: AUTH 0x18--> Challenged
//!                     '-----------AUTH 0x18-----------------'
//! ```
//!
//! Whether the client is who it says is for the broker to know.

use bytes::Bytes;
use mqtt_codec::{Auth, Binary, MqttString, Packet, Properties, ReasonCode};
use protocol::{Authenticate, Credentials, Reply, Request, Secret};

use crate::context::{Context, DisconnectCause, PacketWriter, RequestKind};
use crate::error::auth_failure;

/// The authentication methods, which are names of mechanisms.
const METHODS: [&str; 2] = ["SCRAM-SHA-256", "SCRAM-SHA-512"];

/// How a client proves who it is.
#[derive(Debug)]
pub(crate) struct EnhancedAuth {
    method: &'static str,
    /// The client identifier, for grants that name it.
    client: Bytes,
    /// Who it was found to be.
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
    /// By this method; `None` if there is no such one.
    pub(crate) fn new(method: &MqttString, client: Bytes) -> Option<Self> {
        let method = METHODS.into_iter().find(|known| method == known)?;
        Some(Self { method, client, user: None, state: AuthStep::Idle })
    }

    /// Whether it is the client's turn.
    pub(crate) fn is_challenged(&self) -> bool {
        self.state == AuthStep::Challenged
    }

    /// Passes on what the client says; if that is nothing, it is asked to begin.
    pub(crate) fn authenticate(
        &mut self,
        data: Option<&Binary>,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        let Some(data) = data else { return self.challenge(Bytes::new(), writer, cx) };
        self.state = AuthStep::Verifying;
        let message = Secret(Bytes::copy_from_slice(data.as_bytes()));
        let credentials = Credentials::Sasl { mechanism: self.method, message };
        let request = Authenticate { credentials, client: self.client.clone() };
        cx.out.send_request(RequestKind::Auth.request_id(0), Request::Authenticate(request));
    }

    fn challenge(&mut self, data: Bytes, writer: PacketWriter, cx: &mut Context<'_>) {
        self.state = AuthStep::Challenged;
        self.send(ReasonCode::ContinueAuthentication, data, writer, cx); // [MQTT-4.12.0-2]
    }

    /// Takes in an AUTH.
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
            return Err(DisconnectCause::violation(ReasonCode::ProtocolError, "AUTH out of place"));
        }
        self.authenticate(
            properties.and_then(|properties| properties.authentication_data.as_ref()),
            writer,
            cx,
        );
        Ok(())
    }

    /// Takes in what the broker says: whether the client is let in, with the mechanism's last word to
    /// it, or has been asked for more.
    ///
    /// # Errors
    ///
    /// It is not let in, or as another user than before.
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
            let wrong = (ReasonCode::NotAuthorized, "the name or what proves it is wrong");
            return Err(auth_failure(&reply, wrong));
        };
        self.state = AuthStep::Idle;
        if self.user.replace(identity.user.clone()).is_some_and(|before| before != identity.user) {
            return Err((ReasonCode::NotAuthorized, "the session is another user's"));
        }
        Ok(Some(identity.final_message))
    }

    /// Tells a client that has proven itself again.
    pub(crate) fn confirm(&self, last: Bytes, writer: PacketWriter, cx: &mut Context<'_>) {
        self.send(ReasonCode::Success, last, writer, cx);
    }

    fn send(&self, code: ReasonCode, data: Bytes, writer: PacketWriter, cx: &mut Context<'_>) {
        let mut properties = Box::<Properties>::default();
        self.set_properties(data, &mut properties);
        writer.send(&Packet::Auth(Auth { code, properties: Some(properties) }), cx);
    }

    /// Names the method, and what it says to the client [MQTT-4.12.0-5].
    pub(crate) fn set_properties(&self, data: Bytes, properties: &mut Properties) {
        properties.authentication_method = Some(MqttString::from_static(self.method));
        properties.authentication_data = Binary::new(data).ok().filter(|data| !data.is_empty());
    }
}
