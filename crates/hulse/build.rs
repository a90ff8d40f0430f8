//! Passes linker options that reduce how much of the binary an idle server maps into memory. The program behaves the
//! same without them.

use std::env::var;
use std::process::Command;

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name, value| var(name).is_ok_and(|found| found == value);
    // A linker other than the toolchain's default may support neither option.
    let has_other_linker =
        var("RUSTC_LINKER").is_ok() || var("CARGO_ENCODED_RUSTFLAGS").is_ok_and(|flags| flags.contains("link"));
    if !is("PROFILE", "release")
        || !is("TARGET", "x86_64-unknown-linux-gnu")
        || var("HOST") != var("TARGET")
        || has_other_linker
    {
        return Ok(());
    }
    if glibc() >= Some((2, 36)) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    // Place the functions that a server runs next to each other; `cargo xtask order` lists them.
    // The standard library's symbols are listed in full. All others follow the crate whose object file has them, and
    // lack their prefix and hash.
    let parse = |line: &str| match line.split_once(' ') {
        Some((user, name)) => (format!("*.{user}.*.o"), format!("_ZN{name}17h")),
        None => ("*".to_owned(), line.to_owned()),
    };
    let functions: Vec<_> = include_str!("order.txt").lines().map(parse).collect();
    // The linker goes through all sections once for each rule, so the functions of a crate share one.
    let mut rules = String::new();
    for of_file in functions.chunk_by(|one, next| one.0 == next.0) {
        let sections = of_file.iter().map(|(_, symbol)| format!(".text.{symbol}* .text.unlikely.{symbol}*"));
        rules += &format!("{}({})\n", of_file[0].0, sections.collect::<Vec<_>>().join(" "));
    }
    let script = format!("{}/order.ld", var("OUT_DIR").expect("cargo sets it"));
    std::fs::write(&script, format!("SECTIONS {{ .text.used : {{\n{rules}}} }} INSERT BEFORE .text;\n"))?;
    println!("cargo::rustc-link-arg-bins=-T{script}");
    Ok(())
}

fn glibc() -> Option<(u32, u32)> {
    let output = String::from_utf8(Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?.stdout).ok()?;
    let (major, minor) = output.trim().strip_prefix("glibc ")?.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
