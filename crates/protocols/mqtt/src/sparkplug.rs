//! The birth certificates of a Sparkplug Aware MQTT Server (Sparkplug 3.0 §10.1.4).

use broker_api::{Message, Publish};
use model::record::{DeliveryGuarantee, Record};
use model::system_subjects::CERTIFICATES;

use crate::fields;

/// Returns the retained copy of an NBIRTH or a DBIRTH message. It has QoS 0, as the specification
/// requires of births.
pub(crate) fn certificate(birth: &Message) -> Option<Publish> {
    let topic = [CERTIFICATES.as_bytes(), birth.subject()?.as_bytes()].concat();
    let guarantee = DeliveryGuarantee::AtMostOnce;
    let mut record = Record { retain: true, guarantee, ..birth.record.clone() };
    if let Some(properties) = &mut record.properties {
        properties.reply_to = None;
        properties.forwarded = None;
        properties.sender = None;
    }
    Some(Publish::new(fields::address(topic.into()).ok()?, record))
}
