//! Background work on several partitions is written separately for each (ADR 47). A debug build
//! checks the scope of every write of every test.

use std::sync::Arc;
use std::time::Duration;

use broker_api::{Retention, StreamDeclaration, StreamRequest};
use model::record::DeliveryGuarantee::AtLeastOnce;

use crate::authorization::stream;
use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestBroker, conn};

#[test]
fn age_retention_writes_each_partition_separately() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    for name in ["a", "b", "c"] {
        let retention = Retention { max_age_ms: Some(1_000), ..Retention::default() };
        let declaration = StreamDeclaration { retention, ..stream(name) };
        broker.request(conn(0), StreamRequest::Declare(Box::new(declaration)));
        broker.publish(conn(0), name, "old", AtLeastOnce);
    }
    engine.hold_writes(true);
    broker.advance(Duration::from_secs(5));
    assert_eq!(engine.pending_writes(), 3);
}
