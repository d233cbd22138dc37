//! Fuzzes the decoder of Sparkplug B payloads, through the variable that pipelines have for them.

#![no_main]

use bytes::Bytes;
use model::record::Record;
use model::subject::Subject;
use pipeline::Condition;
use service::task::InputRecord;

thread_local! {
    static CONDITION: Condition =
        Condition::compile("size(sparkplug.metrics) > 0").expect("the condition is valid");
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let subject =
        Subject::from_canonical("spBv1.0/g/NDATA/n".into()).expect("the subject is valid");
    let record = Record { value: Some(Bytes::copy_from_slice(data)), ..Record::default() };
    let input = InputRecord { partition: 0, epoch: 0, offset: 0, subject, record };
    let _ = CONDITION.with(|condition| condition.matches(&input));
});
