//! Keeps `docs/reference/bench.md` in sync with the help text of `robust-bench`.

use std::fmt::Write as _;
use std::process::Command;

const INTRODUCTION: &str = "\
# robust-bench

`robust-bench` measures the throughput and latency of an MQTT, Kafka, NATS or AMQP broker.
[The benchmarking guide](../guides/deploy/bench.md) has examples. All workloads take the same options, which are
shown here for `pairs`.
";

#[test]
fn bench_reference_page_is_up_to_date() {
    let mut page = INTRODUCTION.to_owned();
    for arguments in ["--help", "pairs --help", "run --help", "compare --help"] {
        let output = Command::new(env!("CARGO_BIN_EXE_robust-bench"))
            .args(arguments.split(' '))
            .env_clear()
            .output()
            .expect("robust-bench runs");
        let help = String::from_utf8_lossy(&output.stdout);
        let help = help.lines().map(str::trim_end).collect::<Vec<_>>().join("\n");
        let _ = write!(page, "\n```console\n$ robust-bench {arguments}\n{help}\n```\n");
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/bench.md");
    if std::env::var_os("WRITE_REFERENCE").is_some() {
        std::fs::write(path, &page).expect("the reference page is writable");
    }
    assert!(
        std::fs::read_to_string(path).unwrap_or_default() == page,
        "docs/reference/bench.md is out of date: WRITE_REFERENCE=1 cargo test -p cli"
    );
}
