//! Fuzzes the schema registry: its parsers, its compatibility checks and its checks of payloads.
//!
//! The input is `FORMAT SCHEMA [\0\0 SCHEMA] \0\0 PAYLOAD`, where the first byte selects the format.
//! Nothing may panic, and a registered schema must be found again.

#![no_main]

use std::any::Any;
use std::time::Instant;

use broker_api::{ConnId, Coordinator, Effects, Now, RequestId, Requester};
use libfuzzer_sys::fuzz_target;
use schema_registry::{AnalysisJob, ApiError, ApiRequest, Registry, RegistryCoordinator};

fn split(data: &[u8]) -> Option<(&[u8], &[u8])> {
    let at = data.windows(2).position(|pair| pair == [0, 0])?;
    Some((&data[..at], &data[at + 2..]))
}

fuzz_target!(|data: &[u8]| {
    let Some((format, mut rest)) = data.split_first() else { return };
    let format = ["AVRO", "JSON", "PROTOBUF"][usize::from(*format) % 3];
    let mut coordinator = RegistryCoordinator::default();
    coordinator.set_available_memory(usize::MAX);
    let schemas = coordinator.schemas().expect("the coordinator has a registry");
    let registry: &Registry = (&*schemas as &dyn Any).downcast_ref().expect("a registry");
    let post = |path, body: &str| {
        let limits = &Default::default();
        let request = ApiRequest { method: "POST", path, query: "", body: body.as_bytes(), limits };
        let analyze = |job: AnalysisJob| job.run_unconfined().map_err(ApiError::invalid_schema);
        schema_registry::execute(&registry.snapshot(), request, &|_, _| true, &analyze)
    };
    for _ in 0..2 {
        let Some((text, after)) = split(rest) else { break };
        rest = after;
        let text = String::from_utf8_lossy(text);
        let body = serde_json::json!({ "schemaType": format, "schema": text }).to_string();
        let Ok(outcome) = post("/subjects/s/versions", &body) else { continue };
        if let Some(write) = outcome.write {
            let now = Now { instant: Instant::now(), unix_ms: 0 };
            let conn = ConnId { worker: 0, slot: 0, generation: 0 };
            let from = Requester { conn, request_id: RequestId(0) };
            coordinator.on_command(now, from, write.key, write.command, &mut Effects::default());
            coordinator.on_written(true);
        }
        post("/subjects/s", &body).expect("a registered schema is found");
    }
    let is_valid = schemas.validate("s", rest).is_ok();
    let job = registry.decode_job("s", Some("s"), &[Some(rest.to_vec().into())], |_| true);
    assert!(is_valid || job.is_none_or(|job| job.run_unconfined().is_empty()));
});
