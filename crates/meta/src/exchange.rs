//! The row formats of exchanges and bindings.

use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use protocol::{BindTarget, Binding, ExchangeDeclaration, HeaderMatch, HeaderMatchMode};

use crate::row::{DecodeError, Reader, Writer};

pub(crate) fn target_parts(target: &BindTarget) -> (u8, &Bytes) {
    match target {
        BindTarget::Queue(name) => (b'q', name),
        BindTarget::Exchange(name) => (b'x', name),
    }
}

pub(crate) fn write_exchange(exchange: &ExchangeDeclaration) -> Bytes {
    Writer::default()
        .bytes(&exchange.name)
        .bytes(&exchange.kind)
        .flags(&[exchange.auto_delete, exchange.internal])
        .bytes(&exchange.arguments)
        .finish()
}

pub(crate) fn read_exchange(row: &mut Reader) -> Result<ExchangeDeclaration, DecodeError> {
    let (name, kind) = (row.bytes()?, row.bytes()?);
    let [auto_delete, internal] = row.flags()?;
    let arguments = row.bytes()?;
    Ok(ExchangeDeclaration {
        name,
        kind,
        durable: true,
        auto_delete,
        internal,
        arguments,
        builtin: false,
    })
}

pub(crate) fn write_binding(binding: &Binding) -> Bytes {
    let (tag, target) = target_parts(&binding.target);
    let mut row = Writer::default()
        .bytes(binding.source.name().unwrap_or_default().as_bytes())
        .bytes(&[tag])
        .bytes(target)
        .bytes(&binding.filter.to_bytes())
        .bytes(&binding.identity);
    if let Some(headers) = &binding.headers {
        row = row.flags(&[headers.mode == HeaderMatchMode::All]);
        for (name, value) in &headers.headers {
            row = row
                .bytes(name)
                .flags(&[value.is_some()])
                .bytes(value.as_deref().unwrap_or_default());
        }
    }
    row.finish()
}

pub(crate) fn read_binding(row: &mut Reader) -> Result<Binding, DecodeError> {
    let exchange = row.bytes()?;
    let source = match std::str::from_utf8(&exchange).map_err(|_| DecodeError)? {
        "" => Exchange::SHARED,
        name => Exchange::named(name),
    };
    let tag = row.bytes()?;
    let name = row.bytes()?;
    let target = match &tag[..] {
        b"q" => BindTarget::Queue(name),
        b"x" => BindTarget::Exchange(name),
        _ => return Err(DecodeError),
    };
    let filter = Filter::from_bytes(&row.bytes()?).map_err(|_| DecodeError)?;
    let identity = row.bytes()?;
    let mut headers = None;
    if !row.is_done() {
        let [all] = row.flags()?;
        let mode = if all { HeaderMatchMode::All } else { HeaderMatchMode::Any };
        let mut wanted = Vec::new();
        while !row.is_done() {
            let name = row.bytes()?;
            let [has_value] = row.flags()?;
            let value = row.bytes()?;
            wanted.push((name, has_value.then_some(value)));
        }
        headers = Some(HeaderMatch { mode, headers: wanted });
    }
    Ok(Binding { source, target, filter, headers, identity, durable: true })
}
