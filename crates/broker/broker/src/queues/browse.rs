//! Shows the ready messages of a queue to a browser.
//!
//! A browser is no consumer, and has no state here. It changes neither the order nor the delivery
//! counts, and it does not end an auto-delete queue.

use broker_api::{Browse, BrowsedPage, ConnId, Reply, RequestError};

use super::backlog::LOAD_ENTRIES_MAX;
use super::entry::QueueEntry;
use super::selection::matching::{SelectorInput, compile};
use super::{Queue, QueueEvent, Queues};
use crate::context::sink::ReplyTo;
use crate::context::{Context, EventContext};
use crate::streams::single_records::{LOAD_BYTES, LoadedRecords};

impl Queues {
    /// Loads the messages of a page. [`QueueEvent::BrowseLoaded`] continues the request.
    pub(crate) fn start_browse(
        &self,
        cx: &mut impl EventContext<QueueEvent>,
        reply_to: ReplyTo,
        browse: Box<Browse>,
    ) {
        let entries = match self.browsed_queue(reply_to.conn, &browse) {
            Ok(queue) => page_entries(queue, &browse),
            Err(error) => return cx.reject(reply_to, error),
        };
        let Some(first) = entries.first().filter(|entry| entry.unloaded().is_some()) else {
            return self.finish_browse(cx, reply_to, &browse, &LoadedRecords::default());
        };

        let bytes = LOAD_BYTES.max(usize::try_from(first.bytes()).unwrap_or(0));
        let wanted: Vec<_> = entries.iter().filter_map(QueueEntry::unloaded).collect();
        cx.load(bytes, move |engine, batches| {
            let loaded = LoadedRecords::read(engine, batches, &wanted, LOAD_BYTES);
            QueueEvent::BrowseLoaded(reply_to, browse, loaded)
        });
    }

    /// Replies with a page. It ends before the first message that is neither in memory nor loaded.
    pub(crate) fn finish_browse(
        &self,
        cx: &mut impl Context,
        reply_to: ReplyTo,
        browse: &Browse,
        loaded: &LoadedRecords,
    ) {
        match self.read_page(cx, reply_to.conn, browse, loaded) {
            Ok(page) => cx.reply(reply_to, Reply::Browsed(Box::new(page))),
            Err(error) => cx.reject(reply_to, error),
        }
    }

    fn browsed_queue(&self, conn: ConnId, browse: &Browse) -> Result<&Queue, RequestError> {
        let id = self.usable(conn, &browse.queue)?;
        Ok(self.get(id).expect("the name index has only live ids"))
    }

    fn read_page(
        &self,
        cx: &mut impl Context,
        conn: ConnId,
        browse: &Browse,
        loaded: &LoadedRecords,
    ) -> Result<BrowsedPage, RequestError> {
        let queue = self.browsed_queue(conn, browse)?;
        let selector = compile(browse.selector.as_deref())?;
        let clock_ms = cx.engine().clock_ms();

        let mut messages = Vec::new();
        let mut next = browse.from;
        let mut bytes = 0;
        for mut entry in page_entries(queue, browse) {
            entry.supply_from(loaded);
            let is_full = messages.len() >= browse.limit as usize || bytes >= LOAD_BYTES;
            if is_full || entry.unloaded().is_some() || cx.turn_steps().is_spent() {
                break;
            }
            next = entry.position() + 1;

            // Skip an entry whose record is damaged or no longer stored.
            let Some(message) = entry.message().cloned() else { continue };
            // The permission comes first, or the selector would reveal the fields of the message.
            if !cx.authorize_queued(conn, &message) {
                return Err(RequestError::PermissionDenied);
            }

            queue.complete_entry(&mut entry, &message);
            let is_expired = entry.expires_ms().is_some_and(|expiry| expiry <= clock_ms);
            let mut input = SelectorInput::new(&message);
            let is_shown = !is_expired
                && input.matches(cx, queue.selector.as_deref())
                && input.matches(cx, selector.as_deref());
            cx.add_turn_steps(input.take_steps());
            if is_shown {
                bytes += message.memory();
                messages.push((message, entry.deliveries));
            }
        }

        let is_last = queue.backlog.first_from(next).is_none();
        Ok(BrowsedPage { messages, next, is_last })
    }
}

/// Returns copies of the entries that one page can examine.
fn page_entries(queue: &Queue, browse: &Browse) -> Vec<QueueEntry> {
    let count = match browse.selector {
        Some(_) => LOAD_ENTRIES_MAX,
        None => LOAD_ENTRIES_MAX.min(browse.limit as usize),
    };
    queue.backlog.starting_at(browse.from, count)
}
