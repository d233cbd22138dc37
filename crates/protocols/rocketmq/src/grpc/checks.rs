//! The rules of Apache RocketMQ for the fields of a message that a gRPC producer sends.

use rocketmq_codec::grpc::{Property, SystemProperties};

use crate::error::{Argument, Error, Result};

/// Maximum number of user properties.
const PROPERTIES_MAX: usize = 128;
/// Maximum total size of the user properties, the tag and the keys in bytes.
const PROPERTIES_BYTES_MAX: usize = 16 << 10;
/// Maximum length of a message group in bytes.
const MESSAGE_GROUP_BYTES_MAX: usize = 63;
/// The latest first check of a transaction that a gRPC producer can ask for, in seconds.
const FIRST_CHECK_SECONDS_MAX: i64 = 3600;
/// The names of the system properties of the remoting protocol, with spaces between them.
const RESERVED_NAMES: &str = "BORN_TIMESTAMP BUYER_ID CLUSTER CONSUME_START_TIME CORRECTION_FLAG \
    CORRELATION_ID DELAY DLQ_ORIGIN_MESSAGE_ID DLQ_ORIGIN_TOPIC DUP_INFO EXTEND_UNIQ_INFO \
    INNER_MULTI_QUEUE_OFFSET INSTANCE_ID KEYS MAX_OFFSET MAX_RECONSUME_TIMES MIN_OFFSET MQ2_FLAG \
    MSG_REGION MSG_TYPE ORIGIN_GROUP ORIGIN_MESSAGE_ID PGROUP POP_CK POP_CK_OFFSET 1ST_POP_TIME \
    ARRIVE_TIME PUSH_REPLY_TIME REAL_QID REAL_TOPIC RECONSUME_TIME REPLY_TO_CLIENT RETRY_TOPIC TAGS \
    TIMER_DELAY_LEVEL TIMER_DELAY_MS TIMER_DELAY_SEC TIMER_DELIVER_MS TIMER_DEL_UNIQKEY \
    TIMER_DEQUEUE_MS TIMER_ENQUEUE_MS TIMER_OUT_MS TIMER_ROLL_TIMES TRACE_ON TRANSFER_FLAG TRAN_MSG \
    TRAN_PREPARED_QUEUE_OFFSET TTL UNIQ_KEY WAIT __BORNHOST __CRC32# __LITE_TOPIC _SYS_MSG_PRIORITY_";

fn has_control(text: &str) -> bool {
    text.chars().any(char::is_control)
}

/// Returns `true` if a text is empty, or has a visible character and no control character.
fn is_label(text: &str) -> bool {
    text.is_empty() || !(text.trim().is_empty() || has_control(text))
}

fn is_reserved(name: &str) -> bool {
    // Most names have a lowercase letter, which saves the search.
    !name.bytes().any(|byte| byte.is_ascii_lowercase())
        && RESERVED_NAMES.split(' ').any(|reserved| reserved == name)
}

/// Returns the error for the first rule that a message violates.
pub(super) fn check(system: &SystemProperties, user: &[Property], body: &[u8]) -> Result<()> {
    const LABEL: &str = "must not be blank or contain a control character";
    let tag = system.tag.as_deref().unwrap_or_default();
    let group = system.message_group.as_deref().unwrap_or_default();
    let is_invalid = |Property { name, value }: &&Property| {
        is_reserved(name) || has_control(name) || has_control(value)
    };
    let user_bytes: usize =
        user.iter().map(|property| property.name.len() + property.value.len()).sum();
    let key_bytes: usize = system.keys.iter().map(String::len).sum();
    let bytes = user_bytes + key_bytes + tag.len();
    let first_check = system.orphaned_transaction_recovery_duration;

    let (argument, message) = if body.is_empty() {
        (Argument::EmptyBody, "the body of a message must not be empty".to_owned())
    } else if user.len() > PROPERTIES_MAX || bytes > PROPERTIES_BYTES_MAX {
        let message = format!(
            "a message can have {PROPERTIES_MAX} properties, and {PROPERTIES_BYTES_MAX} bytes of properties, tag and keys"
        );
        (Argument::PropertiesSize, message)
    } else if let Some(Property { name, .. }) = user.iter().find(is_invalid) {
        let message = format!("the property {name:?} is reserved or contains a control character");
        (Argument::Property, message)
    } else if !is_label(tag) || tag.contains('|') {
        (Argument::Tag, format!("a tag {LABEL} or '|'"))
    } else if !system.keys.iter().all(|key| is_label(key)) {
        (Argument::Key, format!("a key {LABEL}"))
    } else if system.message_id.trim().is_empty() {
        (Argument::MessageId, "a message needs an id".to_owned())
    } else if !is_label(group) || group.len() > MESSAGE_GROUP_BYTES_MAX {
        let message =
            format!("a message group {LABEL}, and can have {MESSAGE_GROUP_BYTES_MAX} bytes");
        (Argument::MessageGroup, message)
    } else if first_check.is_some_and(|time| time.seconds > FIRST_CHECK_SECONDS_MAX) {
        (Argument::Message, "the first check of a transaction must be within an hour".to_owned())
    } else {
        return Ok(());
    };
    Err(Error::invalid(argument, message))
}
