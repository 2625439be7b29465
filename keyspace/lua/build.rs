//! Compiles Lua. `shim.h` comes before each of its files and replaces what would differ between machines.

#![allow(unsafe_code, clippy::disallowed_methods)]

use std::env;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed=shim.h");
    println!("cargo:rerun-if-env-changed=CFLAGS");
    println!("cargo:rustc-check-cfg=cfg(fuzzing)");
    // The compiler gets the first of these variables that exists.
    let target = env::var("TARGET").unwrap_or_default();
    let own = format!("CFLAGS_{target}");
    let names = [own.clone(), format!("CFLAGS_{}", target.replace('-', "_")), "TARGET_CFLAGS".into(), "CFLAGS".into()];
    let given = names.iter().find_map(|name| env::var(name).ok()).unwrap_or_default();
    let dir = env::var("CARGO_MANIFEST_DIR").expect("cargo names the package's directory");
    // Fused multiplications round differently, and only some machines have them. Lua tests for integer overflow after
    // it has happened, and without `-fwrapv` the compiler removes these tests (CVE-2025-46817). Panics unwind through
    // Lua's frames.
    let flags = format!("{given} -include \"{dir}/shim.h\" -ffp-contract=off -fwrapv -fexceptions");
    // Safety: this program has one thread.
    unsafe {
        env::set_var("CC_SHELL_ESCAPED_FLAGS", "1");
        env::set_var(own, flags);
    }
    // Optimised in debug builds too: what is debugged there is not Lua itself.
    lua_src::Build::new().debug(false).opt_level("2").build(lua_src::Lua51).print_cargo_metadata();
}
