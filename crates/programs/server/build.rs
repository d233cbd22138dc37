//! Sets linker options that shrink the executable of release builds (ADR 97).

use std::{env::var, process::Command};

/// The first version of glibc whose loader reads packed relative relocations (`DT_RELR`).
const GLIBC_WITH_RELR: (u32, u32) = (2, 36);

/// Equal constants that their library tells apart by address. `tests/packages/test_size.py` lists
/// the named constants that may be merged.
const UNIQUE_CONSTANTS: [&str; 2] = ["_mi_theap_empty", "_mi_theap_empty_wrong"];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // Only on this target does rustc use its bundled LLD, which supports the options.
    let is_supported = var("TARGET").is_ok_and(|target| target == "x86_64-unknown-linux-gnu");
    if !is_supported || !var("PROFILE").is_ok_and(|profile| profile == "release") {
        return;
    }

    // Functions that differ only in their copies of a constant become equal when those are merged.
    println!("cargo::rustc-link-arg-bins=-Wl,--icf=all,--ignore-data-address-equality");
    for name in UNIQUE_CONSTANTS {
        println!("cargo::rustc-link-arg-bins=-Wl,--keep-unique={name}");
    }

    if var("HOST") == var("TARGET") && host_glibc_version() >= Some(GLIBC_WITH_RELR) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}

/// Returns the major and minor version from output such as `glibc 2.36`.
fn host_glibc_version() -> Option<(u32, u32)> {
    let mut getconf = Command::new("getconf");
    let output = getconf.arg("GNU_LIBC_VERSION").output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let mut numbers = text.trim().strip_prefix("glibc ")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
