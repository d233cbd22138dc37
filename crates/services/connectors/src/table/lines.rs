//! Inserts rows in a format with one line for each, and finds the rows that the target refuses.

use bytes::Bytes;
use service::task::{Rejection, TaskError};

use super::mapper::{Mapper, Row};
use crate::sink::{Outgoing, Rejections};

/// The reason why a sink must read the types of its table again.
pub(super) const TYPES_CHANGED: &str = "the columns or their types have changed";

/// The answer of an available target.
#[derive(Debug)]
pub(super) enum Answer {
    Accepted,
    /// The target has refused one of the rows.
    Refused(Rejection),
    /// The target can accept fewer rows at once, or is overloaded.
    TooMany(TaskError),
}

/// The target of a test that checks only the conversion of the rows.
pub(super) struct Discard;

impl Insert for Discard {
    async fn insert(&mut self, _: Bytes) -> Result<Answer, TaskError> {
        Ok(Answer::Accepted)
    }
}

/// A target of rows.
pub(super) trait Insert: Send {
    /// Inserts lines. Unless they are accepted, it must be harmless to send each of them again.
    fn insert(&mut self, lines: Bytes) -> impl Future<Output = Result<Answer, TaskError>> + Send;
}

/// Maps a batch and inserts its rows in order. `format` appends a row without the line break.
pub(super) async fn deliver(
    target: &mut impl Insert,
    mapper: &mut Mapper,
    batch: &[Outgoing],
    format: impl Fn(&mut String, Row<'_>, &Outgoing) -> Result<(), String> + Send + Sync,
) -> Result<Rejections, TaskError> {
    // Line `n` is `text[bounds[n]..bounds[n + 1]]`, and has the record `batch[indexes[n]]`.
    let mut text = String::new();
    let mut indexes = Vec::new();
    let mut bounds = vec![0];
    let mapped = mapper.map(batch, |index, row| {
        let line_start = text.len();
        if let Err(reason) = format(&mut text, row, &batch[index]) {
            text.truncate(line_start);
            return Err(reason);
        }
        text.push('\n');
        indexes.push(index);
        bounds.push(text.len());
        Ok(())
    });
    let mut rejections = mapped.await?;

    let refused = insert_all(target, text.into(), &bounds).await?;
    rejections.extend(refused.into_iter().map(|(line, reason)| (indexes[line], reason)));
    Ok(rejections)
}

/// Inserts the lines of `text`, and returns the refused ones. `bounds` has the start of each line,
/// and then the end of the last one.
///
/// The size of a request is halved after a refusal and doubled after a success, so one refused line
/// costs a logarithmic number of requests, and each of many costs one.
async fn insert_all(
    target: &mut impl Insert,
    text: Bytes,
    bounds: &[usize],
) -> Result<Rejections, TaskError> {
    let lines = bounds.len() - 1;
    let mut first = 0;
    let mut count = lines;
    let mut refused = Vec::new();

    while first < lines {
        count = count.min(lines - first);
        match target.insert(text.slice(bounds[first]..bounds[first + count])).await? {
            Answer::Accepted => {
                first += count;
                count *= 2;
            }
            Answer::Refused(_) | Answer::TooMany(_) if count > 1 => count /= 2,
            Answer::Refused(reason) => {
                refused.push((first, reason));
                first += 1;
            }
            Answer::TooMany(error) => return Err(error),
        }
    }
    Ok(refused)
}

/// Appends a text, with a backslash before each of the `special` characters. A line break and a tab
/// among them are written as `\n`, `\r` and `\t`.
pub(super) fn escape(line: &mut String, mut text: &str, special: &[u8]) {
    while let Some(at) = text.bytes().position(|byte| special.contains(&byte)) {
        line.push_str(&text[..at]);
        line.push('\\');
        line.push(match text.as_bytes()[at] {
            b'\n' => 'n',
            b'\r' => 'r',
            b'\t' => 't',
            other => other.into(),
        });
        text = &text[at + 1..];
    }
    line.push_str(text);
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// Refuses the line `x`.
    #[derive(Default)]
    struct Target {
        stored: Vec<u8>,
        requests: usize,
    }

    impl Insert for Target {
        async fn insert(&mut self, lines: Bytes) -> Result<Answer, TaskError> {
            self.requests += 1;
            if lines.contains(&b'x') {
                return Ok(Answer::Refused(Rejection::refused(String::new())));
            }
            self.stored.extend_from_slice(&lines);
            Ok(Answer::Accepted)
        }
    }

    /// Inserts each byte as a line.
    fn insert(text: String) -> (Target, Vec<usize>) {
        let mut target = Target::default();
        let bounds = Vec::from_iter(0..=text.len());
        let refused = insert_all(&mut target, text.into(), &bounds).now_or_never().unwrap();
        (target, refused.unwrap().into_iter().map(|(line, _)| line).collect())
    }

    #[test]
    fn other_lines_are_inserted_once_and_in_order() {
        let (target, refused) = insert("xabcxxdefghx".to_owned());
        assert_eq!((&target.stored[..], refused), (&b"abcdefgh"[..], vec![0, 4, 5, 11]));
    }

    #[test]
    fn refused_lines_cost_few_requests() {
        assert!(insert("a".repeat(700) + "x" + &"a".repeat(300)).0.requests < 50);
        assert!(insert("x".repeat(1000)).0.requests < 1020);
    }
}
