//! The addresses of the audit events and of the changes of alarms.
//!
//! Their exchange has only the subscriptions that name the subject, and no client can address it. No
//! wildcard, stream, binding or leaf link can therefore receive an event. On all other exchanges the
//! subject has no route, so no client can forge one.

use model::record::Exchange;
use model::subject::Subject;
use model::system_subjects::{ALARMS, AUDIT};

pub(crate) fn audit_exchange() -> Exchange {
    Exchange::named("audit")
}

pub(crate) fn audit_subject() -> Subject {
    Subject::from_tokens(AUDIT.split('/')).expect("the subject is valid")
}

pub(crate) fn alarm_subject() -> Subject {
    Subject::from_tokens(ALARMS.split('/')).expect("the subject is valid")
}
