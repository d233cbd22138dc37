//! Tests messages against selectors, and counts the steps of that work.

use broker_api::{Message, RequestError};
use selector::{CORRELATION_ID, Fields, Selector};

use crate::context::Context;
use crate::context::turn_steps::TurnSteps;
use crate::queues::Queue;
use crate::routing::target::hash;

/// The steps of decoding the fields of a message, and those for each byte that they take in memory.
const DECODE_STEPS: usize = 1_024;
const DECODE_STEPS_PER_BYTE: usize = 2;
/// The steps for keeping the records of one batch out of queues. They cover about 10,000 records.
const BATCH_STEPS_MAX: usize = 16 << 20;

/// Compiles the selector of a request, if it has one. Sessions report the details of an error.
pub(crate) fn compile(text: Option<&str>) -> Result<Option<Box<Selector>>, RequestError> {
    let Some(text) = text else { return Ok(None) };
    match Selector::parse(text) {
        Ok(selector) => Ok(Some(Box::new(selector))),
        Err(_) => Err(RequestError::InvalidName),
    }
}

/// A message whose fields are decoded once, when the first selector needs them.
pub(crate) struct SelectorInput<'a> {
    message: &'a Message,
    fields: Option<Fields>,
    steps: TurnSteps,
}

impl<'a> SelectorInput<'a> {
    #[inline]
    pub(crate) fn new(message: &'a Message) -> Self {
        Self { message, fields: None, steps: TurnSteps::default() }
    }

    fn fields(&mut self, cx: &impl Context) -> &Fields {
        self.fields.get_or_insert_with(|| {
            let record = &self.message.record;
            let bytes = record.memory() - model::budget::heap_bytes(record.payload().len());
            self.steps.add(DECODE_STEPS + DECODE_STEPS_PER_BYTE * bytes);
            cx.selector_fields(self.message)
        })
    }

    /// Returns `true` if there is no selector, or if the message matches it.
    pub(crate) fn matches(&mut self, cx: &impl Context, selector: Option<&Selector>) -> bool {
        let Some(selector) = selector else { return true };
        let evaluation = selector.evaluate(self.fields(cx));
        self.steps.add(evaluation.steps);
        evaluation.is_match
    }

    pub(super) fn correlation_hash(&mut self, cx: &impl Context) -> Option<u64> {
        let id = self.fields(cx).get(CORRELATION_ID)?.borrowed().text()?;
        Some(hash(id.as_bytes()))
    }

    /// Returns the steps since the last call.
    pub(crate) fn take_steps(&mut self) -> usize {
        std::mem::take(&mut self.steps).taken()
    }
}

impl Queue {
    /// Returns `true` if the queue's own selector keeps a new message out. Once the steps are
    /// spent, a message enters the remaining queues, which test it before its delivery.
    #[inline]
    pub(crate) fn excludes(&self, cx: &impl Context, input: &mut SelectorInput<'_>) -> bool {
        self.selector.is_some()
            && !input.steps.is_spent()
            && cx.turn_steps().taken() < BATCH_STEPS_MAX
            && !input.matches(cx, self.selector.as_deref())
    }
}
