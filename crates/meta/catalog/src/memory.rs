//! Estimates the memory of named resources, and copies their declarations out of read buffers.
//!
//! An estimate covers the catalog's entries and the copies that other components keep for the
//! resource. It excludes the filter index and the stored row, which are counted separately.

use broker_api::{
    BindTarget, Binding, DeadLetter, ExchangeDeclaration, ExchangeOptions, QueueDeclaration,
    QueueOptions, Selector, StreamOptions,
};
use bytes::Bytes;
use model::budget::{heap_bytes, slot_bytes};
use model::filter::Filter;
use model::record::{Address, Exchange};
use model::subject::Subject;

use crate::catalog::{NAME_BYTES_MAX, Stream, View};

/// The memory of an index entry with up to three names, without the bytes of the names.
const KEY: usize = slot_bytes::<[Bytes; 3]>();
/// The memory of a log's positions in the broker and of its settings in the storage engine.
const PARTITION: usize = 384;

/// Estimates the memory of a stream in bytes.
pub fn stream_memory(filters: &[Filter], partitions: usize) -> usize {
    let filters: usize = filters.iter().map(|filter| KEY + 2 * filter.memory()).sum();
    slot_bytes::<Stream>() + 4 * KEY + 2 * NAME_BYTES_MAX + filters + partitions * PARTITION
}

/// Estimates the heap memory of a stream's options in bytes.
pub fn options_memory(options: &StreamOptions) -> usize {
    let republished = options.republish.as_ref().map(|rule| &rule.transform);
    let transforms = options.transform.iter().chain(republished).map(|rule| rule.memory());
    let copied = options.copied_filters.iter().map(|filter| KEY + filter.memory());
    let sources = options.sources.as_ref().map_or(0, |sources| sources.memory());
    options.metadata.len() + sources + transforms.chain(copied).sum::<usize>()
}

/// Estimates the memory of a view in bytes.
pub fn view_memory(name: &[u8], subject: &Subject) -> usize {
    slot_bytes::<View>() + 2 * KEY + heap_bytes(name.len()) + heap_bytes(subject.as_bytes().len())
}

/// Estimates the memory of an exchange in bytes.
pub fn exchange_memory(exchange: &ExchangeDeclaration) -> usize {
    // The router has a copy of the options. A header name is also part of the arguments.
    let options = exchange.options.as_deref().map_or(0, |options| {
        slot_bytes::<(Bytes, ExchangeOptions)>()
            + options.alternate.as_ref().map_or(0, Exchange::memory)
            + options.shared.as_ref().map_or(0, Filter::memory)
    });
    slot_bytes::<(Bytes, ExchangeDeclaration)>()
        + 2 * options
        + heap_bytes(exchange.name.len())
        + heap_bytes(exchange.kind.len())
        + heap_bytes(exchange.arguments.len())
}

/// Estimates the memory of a queue's declaration in bytes.
pub fn queue_memory(queue: &QueueDeclaration) -> usize {
    let options = queue.options.as_deref().map_or(0, |options| {
        2 * size_of::<QueueOptions>() + options.dead_letter.as_ref().map_or(0, dead_letter_memory)
    });
    let stored = slot_bytes::<(Bytes, crate::Queue)>() + 2 * PARTITION;
    KEY + 2 * heap_bytes(queue.name.len())
        + heap_bytes(queue.arguments.len())
        + options
        + if queue.durable { stored } else { 0 }
}

/// Estimates the heap memory of a dead-letter destination in bytes.
pub fn dead_letter_memory(to: &DeadLetter) -> usize {
    match to {
        DeadLetter::To(address) => address.memory(),
        DeadLetter::Within { exchange, private } => exchange.memory() + private.memory(),
        DeadLetter::ByName => 0,
    }
}

/// Estimates the memory of a binding in bytes.
pub fn binding_memory(binding: &Binding) -> usize {
    let (BindTarget::Queue(target) | BindTarget::Exchange(target)) = &binding.target;
    let headers = binding.headers.iter().flat_map(|condition| &condition.headers);
    // The catalog and the router each have a list of the headers.
    let of_header = |(name, value): &(Bytes, Option<Bytes>)| {
        4 * size_of::<Bytes>()
            + heap_bytes(name.len())
            + heap_bytes(value.as_ref().map_or(0, Bytes::len))
    };

    slot_bytes::<Binding>()
        + 3 * KEY
        + binding.source.memory()
        + 2 * heap_bytes(target.len())
        + binding.filter.memory()
        + heap_bytes(binding.identity.len())
        + headers.map(of_header).sum::<usize>()
}

fn detach(bytes: &mut Bytes) {
    *bytes = Bytes::copy_from_slice(bytes);
}

/// Copies the fields of an exchange so that it does not keep a read buffer alive.
pub fn detach_exchange(exchange: &mut ExchangeDeclaration) {
    [&mut exchange.name, &mut exchange.kind, &mut exchange.arguments].into_iter().for_each(detach);
    if let Some(options) = &mut exchange.options {
        options.shared = options.shared.as_ref().map(Filter::detached);
        if let Some(Selector::Header(name)) = &mut options.selector {
            detach(name);
        }
    }
}

/// Copies the fields of a queue so that it does not keep a read buffer alive.
pub fn detach_queue(queue: &mut QueueDeclaration) {
    [&mut queue.name, &mut queue.arguments].into_iter().for_each(detach);
    if let Some(options) = &mut queue.options
        && let Some(dead_letter) = &mut options.dead_letter
    {
        detach_dead_letter(dead_letter);
    }
}

/// Copies a dead-letter destination so that it does not keep a read buffer alive.
pub fn detach_dead_letter(to: &mut DeadLetter) {
    match to {
        DeadLetter::To(Address::Subject(_, subject)) => *subject = subject.detached(),
        DeadLetter::To(Address::Queue(name)) => detach(name),
        DeadLetter::Within { .. } | DeadLetter::ByName => {}
    }
}

/// Copies the fields of a binding so that it does not keep a read buffer alive.
pub fn detach_binding(binding: &mut Binding) {
    let (BindTarget::Queue(target) | BindTarget::Exchange(target)) = &mut binding.target;
    [target, &mut binding.identity].into_iter().for_each(detach);
    binding.filter = binding.filter.detached();
    for (name, value) in binding.headers.iter_mut().flat_map(|condition| &mut condition.headers) {
        detach(name);
        if let Some(value) = value {
            detach(value);
        }
    }
}
