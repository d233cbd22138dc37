//! The will: a message that the server publishes when a client disconnects abnormally (MQTT 5.0
//! §3.1.2.5). The broker keeps and publishes it.

use broker_api::{Publish, Will};
use model::record::Address;
use mqtt_codec::ReasonCode;

use crate::fields;
use crate::inbound::take_delay;

/// Converts the will of a CONNECT. The result owns its bytes, so that it does not pin the read
/// buffer. Returns `None` for a reserved topic: such a will is dropped instead of being rejected,
/// like a publish to that topic.
///
/// # Errors
///
/// Returns the CONNACK reason code and text if the topic or payload is invalid.
pub(crate) fn convert(will: &mqtt_codec::Will) -> Result<Option<Will>, (ReasonCode, &'static str)> {
    let invalid = (ReasonCode::TopicNameInvalid, "invalid will topic");
    let mut topic = will.topic.detached().into_bytes();
    let postponed_ms = take_delay(&mut topic).ok_or(invalid)?;
    let to = fields::address(topic).map_err(|_| invalid)?;

    if !will.payload_is_as_indicated() {
        let reason = "will payload does not match its payload format indicator";
        return Err((ReasonCode::PayloadFormatInvalid, reason));
    }
    if is_reserved(&to) {
        return Ok(None);
    }

    let properties = will.properties.as_ref().map(|properties| properties.detached());
    let payload = will.payload.detached().into_bytes();
    // The message expiry starts after any `$delayed/` delay.
    let start_ms = postponed_ms.cast_signed();
    let record = fields::record(payload, will.qos, will.retain, properties.as_ref(), start_ms);
    let publish = Publish::new(to, record).with_delay(postponed_ms);
    Ok(Some(Will { delay_ms: u64::from(will.delay_secs) * 1000, publish }))
}

/// Returns the approximate memory use of a will in bytes.
pub(crate) fn memory(will: &Will) -> usize {
    will.publish.to.memory() + will.publish.record.memory()
}

/// Returns `true` for `$SYS` topics and birth certificates, to which only the server publishes. The
/// exception is `$SYS/broker/connection/NAME/state`, where a Mosquitto bridge reports whether it is connected.
#[inline(always)]
pub(crate) fn is_reserved(address: &Address) -> bool {
    match address {
        Address::Subject(_, subject) => {
            subject.is_private()
                && (subject.tokens().next() == Some(b"$SYS")
                    || model::system_subjects::is_reserved(subject.as_bytes()))
                && !is_bridge_state(subject.as_bytes())
        }
        Address::Queue(_) => false,
    }
}

fn is_bridge_state(topic: &[u8]) -> bool {
    let name = topic.strip_prefix(b"$SYS/broker/connection/");
    name.and_then(|rest| rest.strip_suffix(b"/state")).is_some_and(|name| !name.contains(&b'/'))
}
