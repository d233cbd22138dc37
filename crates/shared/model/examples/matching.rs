//! Matches subjects against many filters so that instructions can be counted: `matching FILTERS
//! MATCHES`.
//!
//! One filter in ten has a wildcard. Each subject matches exactly one filter, so the cost of
//! reporting matches does not depend on the number of filters. The MQTT benchmark runs this program
//! under callgrind.

use bytes::Bytes;
use model::filter::Filter;
use model::index::FilterIndex;
use model::subject::Subject;

/// A prime stride, which visits all filters in a scattered order.
const STRIDE: u64 = 7919;

fn main() {
    let mut numbers = std::env::args().skip(1).map(|number| number.parse::<u64>());
    let mut number = || numbers.next().and_then(Result::ok).expect("two numbers");
    let filters = number();
    let matches = number();
    let mut index = FilterIndex::default();
    for number in 0..filters {
        let last = if number % 10 == 0 { "+" } else { "state" };
        let text = format!("site/{}/device/{}/{last}", number / 1000, number % 1000);
        index.insert(&Filter::mqtt(&Bytes::from(text)).expect("a filter"), number);
    }
    let mut found = 0;
    for number in (0..matches).map(|at| at * STRIDE % filters) {
        let text = format!("site/{}/device/{}/state", number / 1000, number % 1000);
        let subject = Subject::from_canonical(Bytes::from(text)).expect("a subject");
        index.matches(&subject, |_| found += 1);
    }
    assert_eq!(found, matches, "each subject is matched once");
}
