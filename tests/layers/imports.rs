//! Reads the imports of a crate from its syntax trees. Grouped, relative and re-exported names all lead to the file
//! that defines them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, UseTree};

/// An import of another file of the same crate, or of another crate of the workspace.
#[derive(Debug, PartialEq)]
pub struct Import {
    pub file: PathBuf,
    pub line: usize,
    /// The importing module: `["transport", "peer"]`.
    pub from: Vec<String>,
    pub to: Target,
}

#[derive(Debug, PartialEq)]
pub enum Target {
    Module(Vec<String>, PathBuf),
    Crate(String),
}

/// A module, in a file or inline.
struct Module {
    path: Vec<String>,
    file: PathBuf,
    parent: usize,
    children: HashMap<String, usize>,
    /// Names that the module defines itself.
    defines: HashSet<String>,
    /// Names that it imports or re-exports, with their paths.
    names: HashMap<String, Vec<String>>,
    globs: Vec<Vec<String>>,
    /// Every path in it that may lead to another module.
    paths: Vec<(Vec<String>, usize)>,
}

/// All modules of a crate except its tests; the first is the root.
pub struct Modules(Vec<Module>);

impl Modules {
    /// Reads a crate, beginning with its root file. `read` returns the text of a file, if there is one.
    pub fn read(root: &Path, read: &dyn Fn(&Path) -> Option<String>) -> Self {
        let mut modules = Self(Vec::new());
        let text = read(root).unwrap_or_else(|| panic!("{} can't be read", root.display()));
        modules.add_file(0, Vec::new(), root, &text, read);
        modules
    }

    fn add_file(
        &mut self,
        parent: usize,
        path: Vec<String>,
        file: &Path,
        text: &str,
        read: &dyn Fn(&Path) -> Option<String>,
    ) -> usize {
        let syntax = syn::parse_file(text).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
        // The folder that holds the files of the modules that this one declares.
        let stem = file.file_stem().expect("a source file has a name");
        let folder = file.parent().expect("a source file is in a folder");
        let folder =
            if ["lib", "main", "mod"].iter().any(|root| stem == *root) { folder.into() } else { folder.join(stem) };
        self.add(parent, path, file, &folder, &syntax.items, read)
    }

    fn add(
        &mut self,
        parent: usize,
        path: Vec<String>,
        file: &Path,
        folder: &Path,
        items: &[Item],
        read: &dyn Fn(&Path) -> Option<String>,
    ) -> usize {
        let at = self.0.len();
        let mut found = Found::default();
        items.iter().for_each(|item| found.visit_item(item));
        let mut names = HashMap::new();
        let mut globs = Vec::new();
        for tree in items.iter().filter(|item| !is_test(attributes(item))) {
            if let Item::Use(used) = tree {
                flatten(&used.tree, &mut Vec::new(), &mut |path, name, _| match name {
                    Some(name) => drop(names.insert(name, path)),
                    None => globs.push(path),
                });
            }
        }
        self.0.push(Module {
            path: path.clone(),
            file: file.into(),
            parent,
            children: HashMap::new(),
            defines: items.iter().filter_map(defined).collect(),
            names,
            globs,
            paths: found.paths,
        });
        for item in items {
            let Item::Mod(module) = item else { continue };
            let name = module.ident.to_string();
            if is_test(&module.attrs) {
                continue;
            }
            let path = path.iter().cloned().chain([name.clone()]).collect();
            let child = if let Some((_, items)) = &module.content {
                self.add(at, path, file, &folder.join(&name), items, read)
            } else {
                let files = match path_of(&module.attrs) {
                    Some(path) => vec![file.with_file_name(path)],
                    None => vec![folder.join(format!("{name}.rs")), folder.join(&name).join("mod.rs")],
                };
                let (file, text) = files
                    .iter()
                    .find_map(|file| Some((file, read(file)?)))
                    .unwrap_or_else(|| panic!("{}: no file for `mod {name}`", file.display()));
                self.add_file(at, path, file, &text, read)
            };
            self.0[at].children.insert(name, child);
        }
        at
    }

    /// The paths of all modules that have a file of their own, without the root.
    pub fn files(&self) -> BTreeMap<&[String], &Path> {
        let own = |module: &&Module| module.file != self.0[module.parent].file;
        self.0.iter().filter(own).map(|module| (&*module.path, &*module.file)).collect()
    }

    /// All imports between files of the crate, and of `crates`.
    pub fn imports(&self, crates: &[&str]) -> Vec<Import> {
        let mut imports = Vec::new();
        for (at, module) in self.0.iter().enumerate() {
            let mut seen = BTreeSet::new();
            for (path, line) in &module.paths {
                let to = if crates.contains(&&*path[0]) {
                    Target::Crate(path[0].clone())
                } else {
                    match self.find(at, path, false, &mut HashSet::new()) {
                        Some(to) if self.0[to].file != module.file => {
                            Target::Module(self.0[to].path.clone(), self.0[to].file.clone())
                        }
                        _ => continue,
                    }
                };
                if seen.insert(format!("{to:?}")) {
                    imports.push(Import { file: module.file.clone(), line: *line, from: module.path.clone(), to });
                }
            }
        }
        imports
    }

    /// The module that defines what `path` names, seen from the module `at`. A name that no module defines may come
    /// from a macro: unless `strict`, it counts for the last module on its path.
    fn find(
        &self,
        mut at: usize,
        path: &[String],
        strict: bool,
        tried: &mut HashSet<(usize, Vec<String>)>,
    ) -> Option<usize> {
        if !tried.insert((at, path.to_vec())) {
            return None;
        }
        let mut rest = path;
        match &*path[0] {
            "crate" => (at, rest) = (0, &path[1..]),
            "self" => rest = &path[1..],
            _ => {}
        }
        while rest.first().is_some_and(|name| name == "super") {
            (at, rest) = (self.0[at].parent, &rest[1..]);
        }
        let mut inside = rest.len() < path.len();
        while let Some(name) = rest.first() {
            let module = &self.0[at];
            if let Some(child) = module.children.get(name) {
                (at, rest, inside) = (*child, &rest[1..], true);
                continue;
            }
            if module.defines.contains(name) {
                return Some(at);
            }
            let full = |path: &Vec<String>| path.iter().chain(&rest[1..]).cloned().collect::<Vec<_>>();
            // A macro may have the name of its crate.
            if let Some(path) = module.names.get(name).filter(|path| path[0] != *name) {
                return self.find(at, &full(path), strict, tried);
            }
            let within = |path: &Vec<String>| path.iter().chain(rest).cloned().collect::<Vec<_>>();
            // A glob does not import the crate that it names.
            let mut globs = module.globs.iter().filter(|path| path[0] != *name);
            let found = globs.find_map(|path| self.find(at, &within(path), true, tried));
            return found.or((inside && !strict).then_some(at));
        }
        Some(at)
    }
}

/// Collects the paths of a module's own code, without its inline modules and its tests.
#[derive(Default)]
struct Found {
    paths: Vec<(Vec<String>, usize)>,
}

impl<'a> Visit<'a> for Found {
    fn visit_item(&mut self, item: &'a Item) {
        if !is_test(attributes(item)) && !matches!(item, Item::Mod(_)) {
            visit::visit_item(self, item);
        }
    }

    fn visit_impl_item_fn(&mut self, function: &'a syn::ImplItemFn) {
        if !is_test(&function.attrs) {
            visit::visit_impl_item_fn(self, function);
        }
    }

    fn visit_item_use(&mut self, used: &'a syn::ItemUse) {
        flatten(&used.tree, &mut Vec::new(), &mut |path, _, line| self.paths.push((path, line)));
    }

    fn visit_path(&mut self, path: &'a syn::Path) {
        // A name alone was imported by a `use`, which counts already.
        if path.segments.len() > 1 {
            let names = path.segments.iter().map(|segment| segment.ident.to_string()).collect();
            self.paths.push((names, path.segments[0].ident.span().start().line));
        }
        visit::visit_path(self, path);
    }

    /// `pub(in path)` imports nothing.
    fn visit_visibility(&mut self, _: &'a syn::Visibility) {}

    fn visit_macro(&mut self, called: &'a syn::Macro) {
        self.tokens(called.tokens.clone());
        visit::visit_macro(self, called);
    }
}

impl Found {
    /// The tokens of a macro call need not be Rust, so this reads only paths with `::`.
    fn tokens(&mut self, tokens: TokenStream) {
        let (mut path, mut line, mut colons) = (Vec::new(), 0, 0);
        for token in tokens.into_iter().chain([TokenTree::from(proc_macro2::Literal::u8_suffixed(0))]) {
            match token {
                TokenTree::Punct(mark) if mark.as_char() == ':' && !path.is_empty() => colons += 1,
                TokenTree::Ident(name) if colons == 2 => {
                    path.push(name.to_string());
                    colons = 0;
                }
                other => {
                    let whole = std::mem::take(&mut path);
                    if whole.len() > 1 {
                        self.paths.push((whole, line));
                    }
                    colons = 0;
                    match other {
                        TokenTree::Ident(name) => {
                            line = name.span().start().line;
                            path.push(name.to_string());
                        }
                        TokenTree::Group(group) => self.tokens(group.stream()),
                        _ => {}
                    }
                }
            }
        }
    }
}

/// Calls `found` with each path of a `use`, the name that it gets (none for `*`) and its line.
fn flatten(tree: &UseTree, path: &mut Vec<String>, found: &mut impl FnMut(Vec<String>, Option<String>, usize)) {
    let mut leaf = |path: &[String], last: &syn::Ident, name: &syn::Ident| {
        let mut path = path.to_vec();
        if last != "self" || path.is_empty() {
            path.push(last.to_string());
        }
        let name = if name == "self" { path.last().cloned() } else { Some(name.to_string()) };
        found(path, name, last.span().start().line);
    };
    match tree {
        UseTree::Path(inner) => {
            path.push(inner.ident.to_string());
            flatten(&inner.tree, path, found);
            path.pop();
        }
        UseTree::Name(name) => leaf(path, &name.ident, &name.ident),
        UseTree::Rename(renamed) => leaf(path, &renamed.ident, &renamed.rename),
        UseTree::Glob(star) => found(path.clone(), None, star.star_token.spans[0].start().line),
        UseTree::Group(group) => group.items.iter().for_each(|tree| flatten(tree, path, found)),
    }
}

/// Whether an item exists in tests only.
fn is_test(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("cfg")
            && attribute.parse_args::<syn::Path>().is_ok_and(|condition| condition.is_ident("test"))
    })
}

/// The file that `#[path]` names, relative to the folder of the declaring file.
fn path_of(attributes: &[Attribute]) -> Option<String> {
    let attribute = attributes.iter().find(|attribute| attribute.path().is_ident("path"))?;
    match &attribute.meta.require_name_value().ok()?.value {
        syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Str(path), .. }) => Some(path.value()),
        _ => None,
    }
}

fn attributes(item: &Item) -> &[Attribute] {
    match item {
        Item::Const(item) => &item.attrs,
        Item::Fn(item) => &item.attrs,
        Item::Impl(item) => &item.attrs,
        Item::Mod(item) => &item.attrs,
        Item::Struct(item) => &item.attrs,
        Item::Use(item) => &item.attrs,
        _ => &[],
    }
}

fn defined(item: &Item) -> Option<String> {
    let name = match item {
        Item::Const(item) => &item.ident,
        Item::Enum(item) => &item.ident,
        Item::Fn(item) => &item.sig.ident,
        Item::Macro(item) => item.ident.as_ref()?,
        Item::Static(item) => &item.ident,
        Item::Struct(item) => &item.ident,
        Item::Trait(item) => &item.ident,
        Item::Type(item) => &item.ident,
        Item::Union(item) => &item.ident,
        _ => return None,
    };
    Some(name.to_string())
}
