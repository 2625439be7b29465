//! Lists the files of the checkout.

use std::fs;
use std::path::{Path, PathBuf};

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// The files below a directory whose names have this ending, without those that a tool has made.
pub(crate) fn files_in(dir: &Path, ending: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        let is_generated = name.starts_with('.') || name == "target" || name == "node_modules";

        if path.is_dir() && !is_generated {
            files.extend(files_in(&path, ending));
        } else if name.ends_with(ending) {
            files.push(path);
        }
    }
    files
}
