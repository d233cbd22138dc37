//! Sets linker options that shrink the executable of release builds (ADR 97).

use std::{env::var, process::Command};

/// The first version of glibc whose loader reads packed relative relocations (`DT_RELR`).
const GLIBC_WITH_RELR: (u32, u32) = (2, 36);

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // Only on this target does rustc use its bundled LLD, which supports the options.
    let is_supported = var("TARGET").is_ok_and(|target| target == "x86_64-unknown-linux-gnu");
    if !is_supported || !var("PROFILE").is_ok_and(|profile| profile == "release") {
        return;
    }
    println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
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
