//! Fails when an import runs against the layers of its crate. `table.rs` holds the layers, `imports.rs` reads the
//! imports. `suite.rs` checks the folders of `tests/it`, `comments.rs` the width of comments, and `links.rs` the links
//! between pages.

mod comments;
mod files;
mod imports;
mod links;
mod suite;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use imports::{Import, Modules, Target};
use table::{CRATES, Crate};

/// Whether a name in the table covers this name of a module.
fn matches(pattern: &str, name: &str) -> bool {
    pattern == "*" || pattern == name
}

/// The layer of a module. The longest name in the table that covers the module decides.
fn layer(layers: &[&str], module: &[String]) -> Option<usize> {
    let depth = |name: &str| {
        let name: Vec<_> = name.split("::").collect();
        (module.len() >= name.len() && name.iter().zip(module).all(|(a, b)| matches(a, b))).then_some(name.len())
    };
    let found = layers
        .iter()
        .enumerate()
        .filter_map(|(at, names)| Some((names.split_whitespace().filter_map(depth).max()?, at)));
    found.max_by_key(|(depth, _)| *depth).map(|(_, at)| at)
}

/// Describes every import of a crate that runs against its layers, and every difference between the crate and the
/// table.
fn violations(of: &Crate, read: &dyn Fn(&Path) -> Option<String>) -> Vec<String> {
    let names: Vec<_> = CRATES.iter().map(|one| one.name).chain(of.crates.iter().copied()).collect();
    let modules = Modules::read(Path::new(of.root), read);
    let files = modules.files();
    let mut violations = Vec::new();
    for (module, file) in &files {
        if layer(of.layers, module).is_none() {
            violations.push(format!(
                "{}: module `{}` has no layer. Add it to `{}` in tests/layers/table.rs.",
                file.display(),
                module.join("::"),
                of.name
            ));
        }
    }
    for name in of.layers.iter().flat_map(|names| names.split_whitespace()) {
        let path: Vec<_> = name.split("::").collect();
        let covers = |module: &[String]| {
            module.len() == path.len() && path.iter().zip(module).all(|(pattern, name)| matches(pattern, name))
        };
        if !files.keys().any(|module| covers(module)) {
            violations.push(format!("{}: there is no module `{name}`. Remove it from tests/layers/table.rs.", of.name));
        }
    }
    // Imports inside a layer, to find circles.
    let mut inside: BTreeMap<PathBuf, BTreeMap<PathBuf, usize>> = BTreeMap::new();
    for Import { file, line, from, to } in modules.imports(&names) {
        let place = format!("{}:{line}", file.display());
        match to {
            Target::Crate(name) if name != of.name && !of.crates.contains(&&*name) => violations.push(format!(
                "{place} imports `{name}`, which `{}` must not know. Pass in what it needs, or declare a trait for it here.",
                of.name
            )),
            Target::Crate(_) => {}
            // The root lies above all layers.
            Target::Module(..) if from.is_empty() => {}
            Target::Module(to, target) if to.is_empty() => violations.push(format!(
                "{place} imports something that {} defines. Move that to a module of its own.",
                target.display()
            )),
            Target::Module(to, target) => match (layer(of.layers, &from), layer(of.layers, &to)) {
                (Some(own), Some(other)) if own < other => violations.push(format!(
                    "{place} imports {}: the layer of `{}` comes before that of `{}`. Move what both need down, or declare \
                     a trait in `{1}` that the upper layer implements.",
                    target.display(),
                    from.join("::"),
                    to.join("::"),
                )),
                // A child extends its parent and may use it.
                (Some(own), Some(other)) if own == other && !from.starts_with(&to) => {
                    inside.entry(file).or_default().insert(target, line);
                }
                _ => {}
            },
        }
    }
    while let Some(circle) = take_circle(&mut inside) {
        violations.push(format!("These files import each other in a circle: {circle}. Remove one of these imports."));
    }
    violations
}

/// Finds a circle, removes it from the graph and describes it.
fn take_circle(graph: &mut BTreeMap<PathBuf, BTreeMap<PathBuf, usize>>) -> Option<String> {
    let circle = graph.keys().find_map(|start| {
        let (mut way, mut seen) = (vec![(start, graph[start].keys())], BTreeSet::from([start]));
        while let Some((_, next)) = way.last_mut() {
            match next.next() {
                Some(file) if file == start => {
                    return Some(way.iter().map(|(file, _)| (*file).clone()).collect::<Vec<_>>());
                }
                Some(file) if seen.insert(file) => {
                    if let Some(next) = graph.get(file) {
                        way.push((file, next.keys()));
                    }
                }
                Some(_) => {}
                None => drop(way.pop()),
            }
        }
        None
    })?;
    let mut words = Vec::new();
    for (at, file) in circle.iter().enumerate() {
        let next = &circle[(at + 1) % circle.len()];
        let line = graph.get_mut(file)?.remove(next)?;
        words.push(format!("{}:{line} imports {}", file.display(), next.display()));
    }
    Some(words.join(", "))
}

#[test]
fn imports_follow_the_layers() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let read = |file: &Path| std::fs::read_to_string(top.join(file)).ok();
    let violations: Vec<_> = CRATES.iter().flat_map(|of| violations(of, &read)).collect();
    assert!(violations.is_empty(), "{} imports against the layers:\n{}", violations.len(), violations.join("\n"));
}

/// A made-up crate: `low` lies below `high`.
fn violations_of(files: &[(&str, &str)]) -> Vec<String> {
    let of = Crate { name: "made_up", root: "src/lib.rs", crates: &[], layers: &["low", "high other"] };
    let base =
        [("src/lib.rs", "mod low; mod high; mod other; pub use high::High;"), ("src/high/mod.rs", "pub mod part;")];
    let read = |file: &Path| {
        let found = files.iter().chain(&base).find(|(name, _)| file == Path::new(name));
        found.map(|(_, text)| (*text).to_owned()).or_else(|| file.ends_with("other.rs").then(String::new))
    };
    violations(&of, &read)
}

const PART: (&str, &str) = ("src/high/part.rs", "use crate::low::Low; use super::High; pub struct Part;");
const HIGH: (&str, &str) = ("src/high/mod.rs", "mod part; pub use part::Part; pub struct High;");

#[test]
fn an_import_with_the_layers_passes() {
    assert_eq!(
        violations_of(&[PART, HIGH, ("src/low.rs", "use std::io; use std::fmt::*; pub struct Low(Write);")]),
        Vec::<String>::new()
    );
}

#[test]
fn every_way_to_import_against_the_layers_is_reported() {
    let ways = [
        ("use crate::{io, high::{self, Part}};", "src/high/"),
        ("use super::high::High as Other;", "src/high/mod.rs"),
        // The root only re-exports it.
        ("use crate::High;", "src/high/mod.rs"),
        ("fn f() { use super::high::*; }", "src/high/mod.rs"),
        ("fn f() -> crate::high::Part { todo!() }", "src/high/part.rs"),
        ("fn f() { println!(\"{}\", crate::high::part::N) }", "src/high/part.rs"),
        ("mod inner { use super::super::high::part::Part; }", "src/high/part.rs"),
    ];
    for (text, target) in ways {
        let violations = violations_of(&[PART, HIGH, ("src/low.rs", text)]);
        let reported =
            violations.iter().any(|violation| violation.starts_with(&format!("src/low.rs:1 imports {target}")));
        assert!(reported, "{text}: {violations:?}");
    }
}

#[test]
fn a_macro_may_have_the_name_of_its_crate() {
    let low = ("src/low.rs", "use smallvec::{SmallVec, smallvec};");
    assert_eq!(violations_of(&[PART, HIGH, low]), Vec::<String>::new());
}

#[test]
fn tests_may_import_everything() {
    let text = "#[cfg(test)] use crate::high::High; #[cfg(test)] mod tests { use crate::high::Part; }";
    assert_eq!(violations_of(&[PART, HIGH, ("src/low.rs", text)]), Vec::<String>::new());
}

#[test]
fn a_visibility_is_no_import() {
    let part = ("src/high/part.rs", "pub(in crate::high) struct Part;");
    assert_eq!(violations_of(&[part, HIGH, ("src/low.rs", "")]), Vec::<String>::new());
}

#[test]
fn a_circle_inside_a_layer_is_reported() {
    let high = ("src/high/mod.rs", "use crate::other::Other; pub struct High;");
    let violations = violations_of(&[high, ("src/other.rs", "use crate::High; pub struct Other;"), ("src/low.rs", "")]);
    assert_eq!(violations.len(), 1, "{violations:?}");
    assert!(violations[0].contains("src/high/mod.rs:1 imports src/other.rs"), "{violations:?}");
}

#[test]
fn another_crate_above_this_one_is_reported() {
    let violations = violations_of(&[PART, HIGH, ("src/low.rs", "use quorate_simulator::run;")]);
    assert!(
        violations.len() == 1 && violations[0].contains("`quorate_simulator`, which `made_up` must not know"),
        "{violations:?}"
    );
}
