//! The JSON-RPC requests, responses and errors of A2A, and the choice of the protocol version.

use admin_api::RawJson;
use axum::http::HeaderMap;
use mq9::ErrorKind;
use security::TenantName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::large_values::escape_references;

/// Maximum length of a request id, which every event repeats.
const ID_BYTES_MAX: usize = 256;
/// An error message is truncated to this many bytes, because it can quote the request.
const ERROR_BYTES_MAX: usize = 1024;

/// A version of A2A. The versions differ only in their names and JSON forms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Version {
    #[serde(rename = "0.3")]
    V03,
    #[serde(rename = "1.0")]
    V1,
}

impl Version {
    /// Returns the version that the header `A2A-Version` names, if the request has one.
    pub(super) fn requested(headers: &HeaderMap) -> Result<Option<Self>> {
        let named = headers.get("a2a-version").map_or(&[][..], |version| version.as_bytes());
        let named = String::from_utf8_lossy(named);
        match named.split('.').take(2).collect::<Vec<_>>()[..] {
            [""] => Ok(None),
            ["0", "3"] => Ok(Some(Self::V03)),
            ["1", ..] => Ok(Some(Self::V1)),
            _ => {
                let text = format!("A2A {named} is not supported; use version 1.0 or 0.3");
                Err(Code::VersionNotSupported.error(text))
            }
        }
    }

    /// Selects the form of a name in this version.
    pub(super) fn select<T>(self, current: T, legacy: T) -> T {
        if self == Self::V1 { current } else { legacy }
    }

    /// Returns the `kind` of an object, which only version 0.3 has.
    pub(super) fn kind(self, kind: &'static str) -> Option<&'static str> {
        self.select(None, Some(kind))
    }
}

/// The operations of A2A.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Send,
    SendStreaming,
    GetTask,
    ListTasks,
    CancelTask,
    Subscribe,
    SetPush,
    GetPush,
    ListPush,
    DeletePush,
    GetExtendedCard,
}

/// The names of the methods in the versions 1.0 and 0.3.
const METHODS: [(Method, &str, &str); 11] = [
    (Method::Send, "SendMessage", "message/send"),
    (Method::SendStreaming, "SendStreamingMessage", "message/stream"),
    (Method::GetTask, "GetTask", "tasks/get"),
    (Method::ListTasks, "ListTasks", "tasks/list"),
    (Method::CancelTask, "CancelTask", "tasks/cancel"),
    (Method::Subscribe, "SubscribeToTask", "tasks/resubscribe"),
    (Method::SetPush, "CreateTaskPushNotificationConfig", "tasks/pushNotificationConfig/set"),
    (Method::GetPush, "GetTaskPushNotificationConfig", "tasks/pushNotificationConfig/get"),
    (Method::ListPush, "ListTaskPushNotificationConfigs", "tasks/pushNotificationConfig/list"),
    (Method::DeletePush, "DeleteTaskPushNotificationConfig", "tasks/pushNotificationConfig/delete"),
    (Method::GetExtendedCard, "GetExtendedAgentCard", "agent/getAuthenticatedExtendedCard"),
];

/// The error codes of JSON-RPC 2.0 and of A2A 1.0 §5.4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Code {
    Parse = -32700,
    InvalidRequest = -32600,
    MethodNotFound = -32601,
    InvalidParams = -32602,
    /// A denial, a limit or a failure, for which A2A has no code.
    Server = -32000,
    TaskNotFound = -32001,
    TaskNotCancelable = -32002,
    PushNotSupported = -32003,
    UnsupportedOperation = -32004,
    VersionNotSupported = -32009,
}

impl Code {
    pub(super) fn error(self, message: impl Into<String>) -> Error {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(ERROR_BYTES_MAX));
        Error { code: self, message }
    }

    /// Returns the `reason` of an error that A2A defines.
    fn reason(self) -> Option<&'static str> {
        match self {
            Self::TaskNotFound => Some("TASK_NOT_FOUND"),
            Self::TaskNotCancelable => Some("TASK_NOT_CANCELABLE"),
            Self::PushNotSupported => Some("PUSH_NOTIFICATION_NOT_SUPPORTED"),
            Self::UnsupportedOperation => Some("UNSUPPORTED_OPERATION"),
            Self::VersionNotSupported => Some("VERSION_NOT_SUPPORTED"),
            Self::Parse
            | Self::InvalidRequest
            | Self::MethodNotFound
            | Self::InvalidParams
            | Self::Server => None,
        }
    }
}

/// A failed call.
#[derive(Clone, Debug)]
pub(super) struct Error {
    code: Code,
    message: String,
}

pub(super) type Result<T> = std::result::Result<T, Error>;

impl From<mq9::Error> for Error {
    fn from(error: mq9::Error) -> Self {
        let is_invalid = error.kind == ErrorKind::Invalid;
        if is_invalid { invalid(error.message) } else { Code::Server.error(error.message) }
    }
}

pub(super) fn invalid(message: impl Into<String>) -> Error {
    Code::InvalidParams.error(message)
}

/// A JSON-RPC request.
#[derive(Debug, Deserialize)]
pub(super) struct Request {
    jsonrpc: String,
    #[serde(default)]
    pub(super) id: RawJson,
    method: String,
    #[serde(default)]
    params: RawJson,
}

impl Request {
    pub(super) fn parse(body: &[u8]) -> Result<Self> {
        let request: Self = serde_json::from_slice(body).map_err(|error| {
            let code = if error.is_data() { Code::InvalidRequest } else { Code::Parse };
            code.error(format!("invalid JSON-RPC request: {error}"))
        })?;

        let id = request.id.get();
        let is_container_or_boolean = id.starts_with(['{', '[', 't', 'f']);
        if id.len() > ID_BYTES_MAX || is_container_or_boolean {
            let text = format!("id must be a number or a string of at most {ID_BYTES_MAX} bytes");
            return Err(Code::InvalidRequest.error(text));
        }
        if request.jsonrpc != "2.0" {
            return Err(Code::InvalidRequest.error("jsonrpc must be \"2.0\""));
        }
        Ok(request)
    }

    /// Returns the method and its version. Many clients omit the header, so the name decides.
    pub(super) fn method(&self, headers: &HeaderMap) -> Result<(Method, Version)> {
        let requested = Version::requested(headers)?;
        let name = self.method.as_str();
        let found = METHODS.iter().find(|(_, current, legacy)| [*current, *legacy].contains(&name));
        let Some((method, current, _)) = found else {
            return Err(Code::MethodNotFound.error(format!("the method {name} does not exist")));
        };

        let version = if *current == name { Version::V1 } else { Version::V03 };
        if requested.is_some_and(|requested| requested != version) {
            let text = format!("{name} does not belong to the version in the header A2A-Version");
            return Err(Code::VersionNotSupported.error(text));
        }
        Ok((*method, version))
    }

    pub(super) fn params<T: DeserializeOwned>(&self) -> Result<T> {
        #[derive(Deserialize)]
        struct Scope {
            tenant: Option<TenantName>,
        }
        let params = if self.params.is_null() { "{}" } else { self.params.get() };
        let malformed = |error| invalid(format!("invalid params: {error}"));
        let Scope { tenant } = serde_json::from_str(params).map_err(malformed)?;
        if tenant.is_some_and(|tenant| !tenant.is_default()) {
            return Err(invalid("select a tenant with the HTTP header Tenant"));
        }
        serde_json::from_str(params).map_err(malformed)
    }
}

/// Encodes the response to the request with this id.
pub(super) fn response(id: &RawJson, outcome: Result<RawJson>) -> Vec<u8> {
    let (key, value) = match outcome {
        Ok(result) => ("result", result),
        Err(Error { code, message }) => {
            let mut error = json!({ "code": code as i32, "message": message });
            if let Some(reason) = code.reason() {
                let kind = "type.googleapis.com/google.rpc.ErrorInfo";
                error["data"] =
                    json!([{ "@type": kind, "reason": reason, "domain": "a2a-protocol.org" }]);
            }
            // The message can also quote the path and the headers of the request.
            ("error", escape_references(&error.into()))
        }
    };
    format!(r#"{{"jsonrpc":"2.0","id":{id},"{key}":{value}}}"#).into_bytes()
}
