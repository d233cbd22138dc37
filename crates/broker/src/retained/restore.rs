//! Loads the retained messages at startup. Decoding a million rows takes half of the startup time,
//! so it runs on all cores.

use std::sync::{Arc, Mutex};
use std::thread;

use bytes::{Buf, Bytes};
use hashbrown::HashMap;
use model::record::{Address, Exchange};
use model::subject::Subject;
use protocol::Message;
use storage::Engine;

use super::store::RetainedStore;
use crate::auth::principal::Principal;
use crate::context::message::record_of;
use crate::context::tables::{OpenError, SCAN_PAGE_ROWS, TableScanner, table};

/// A decoded retained message with its exchange, subject and publisher.
type RestoredValue = (Exchange, (Subject, Arc<Message>, Option<Arc<Principal>>));

/// Loads all retained messages.
pub(crate) fn restore_retained(
    engine: &dyn Engine,
    store: &RetainedStore,
) -> Result<(), OpenError> {
    let mut pages = TableScanner::new(engine, table::RETAINED).enumerate().peekable();
    let cores = match pages.peek() {
        Some((_, first)) if first.len() == SCAN_PAGE_ROWS => {
            thread::available_parallelism().map_or(1, usize::from)
        }
        _ => 1,
    };
    let pages = Mutex::new(pages);
    let read = thread::scope(|scope| {
        let others: Vec<_> = (1..cores).map(|_| scope.spawn(|| read(&pages))).collect();
        let own = read(&pages);
        let others =
            others.into_iter().map(|other| other.join().expect("a decoder thread panicked"));
        others.chain([own]).collect::<Option<Vec<_>>>()
    });
    let mut read: Vec<_> =
        read.ok_or(OpenError::Row(table::RETAINED))?.into_iter().flatten().collect();
    read.sort_unstable_by_key(|(number, _)| *number);
    let mut exchanges: HashMap<Exchange, Vec<_>> = HashMap::new();
    for (exchange, value) in read.into_iter().flat_map(|(_, page)| page) {
        exchanges.entry(exchange).or_default().push(value);
    }
    for (exchange, restored) in exchanges {
        store.restore(exchange, restored);
    }
    Ok(())
}

/// Decodes pages until none are left. Returns `None` if a row is malformed.
fn read(
    pages: &Mutex<impl Iterator<Item = (usize, Vec<(Bytes, Bytes)>)>>,
) -> Option<Vec<(usize, Vec<RestoredValue>)>> {
    // One publisher usually has many messages, so decode each principal once.
    let mut principals = HashMap::new();
    let mut read = Vec::new();
    loop {
        let page = pages.lock().expect("lock is not poisoned").next();
        let Some((number, rows)) = page else { return Some(read) };
        let restored = rows.into_iter().map(|(key, row)| read_row(&key, row, &mut principals));
        read.push((number, restored.collect::<Option<_>>()?));
    }
}

/// Decodes a row. The message consists of slices of the row and keeps it in memory.
fn read_row(
    key: &Bytes,
    mut row: Bytes,
    principals: &mut HashMap<Bytes, Option<Arc<Principal>>>,
) -> Option<RestoredValue> {
    let end = key.iter().position(|byte| *byte == 0)?;
    let exchange = match std::str::from_utf8(&key[..end]).ok()? {
        "" => Exchange::SHARED,
        name => Exchange::named(name),
    };
    let subject = Subject::from_canonical(key.slice(end + 1..)).ok()?;
    let timestamp_ms = row.try_get_i64().ok()?;
    let length = row.try_get_u32().ok()? as usize;
    if row.len() < length {
        return None;
    }
    let encoded = row.split_to(length);
    let principal = match principals.get(&encoded) {
        Some(principal) => principal.clone(),
        None if encoded.is_empty() => None,
        None => {
            let principal = Some(Arc::new(Principal::decode(encoded.clone())?));
            principals.insert(Bytes::copy_from_slice(&encoded), principal.clone());
            principal
        }
    };
    let record = record_of(&subject, timestamp_ms, row)?;
    let address = Address::Subject(exchange.clone(), subject.clone());
    Some((exchange, (subject, Arc::new(Message::new(address, record, None)), principal)))
}
