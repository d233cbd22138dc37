//! Checks that the modules of a crate form the layers declared in its `layers.txt`.
//!
//! The file has one line per layer, lowest first. A `[parent]` line starts the layers of the
//! children of that module. `#` starts a comment.
//!
//! ```text
//! context
//! routing limits
//! handlers
//!
//! [handlers]
//! persist deliver
//! publish
//! ```
//!
//! A module imports only from lower layers, and an inherent `impl` block is in the top-level
//! module that defines its type. The crate root is above all layers. Tests are exempt.

use std::collections::{BTreeMap, BTreeSet};

use crate::paths::{Token, is_test_file, paths, tokens};

/// The directories in `crates/` that must have a `layers.txt`.
const LAYERED_CRATES: &[&str] = &[
    "broker/broker",
    "broker/driver",
    "storage/storage",
    "storage/storage-journal",
    "programs/node",
    "programs/server",
    "programs/cli",
];

/// The module whose children must also call only the methods of lower layers.
const CHECKED_CALLS: &str = "broker::handlers::publish";

/// The layer number of each module, by the path of its parent. The root's path is empty.
type Layers<'a> = BTreeMap<&'a str, BTreeMap<&'a str, usize>>;

struct Module<'a> {
    file: &'a str,
    path: Vec<&'a str>,
    tokens: Vec<Token>,
}

/// Checks all layered crates. `files` holds the path and text of every file in the repository.
pub(crate) fn findings(files: &[(String, String)]) -> Vec<String> {
    LAYERED_CRATES.iter().flat_map(|name| crate_findings(name, files)).collect()
}

fn crate_findings(name: &str, files: &[(String, String)]) -> Vec<String> {
    let layers_file = format!("crates/{name}/layers.txt");
    let Some((_, text)) = files.iter().find(|(path, _)| *path == layers_file) else {
        return vec![format!("{layers_file} is missing: list the crate's modules by layer")];
    };
    let layers = parse(text);
    let modules = modules(&format!("crates/{name}/src/"), files);
    let mut found = Vec::new();
    for (parent, declared) in &layers {
        let depth = parent.split_terminator("::").count();
        let children: BTreeSet<_> = modules
            .iter()
            .filter(|module| {
                module.path.len() > depth && module.path[..depth].join("::") == *parent
            })
            .map(|module| module.path[depth])
            .collect();
        for child in children.iter().filter(|child| !declared.contains_key(*child)) {
            found.push(format!("{layers_file}: module {child} has no layer"));
        }
        for child in declared.keys().filter(|child| !children.contains(*child)) {
            found.push(format!("{layers_file}: module {child} does not exist"));
        }
    }
    for module in &modules {
        found.extend(import_findings(module, &layers));
    }
    found.extend(call_findings(&modules, &layers, CHECKED_CALLS));
    found.extend(impl_findings(&modules));
    found
}

fn parse(text: &str) -> Layers<'_> {
    let mut layers = Layers::from([("", BTreeMap::new())]);
    let mut parent = "";
    for (layer, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        match line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(section) => parent = section,
            None => layers
                .entry(parent)
                .or_default()
                .extend(line.split_whitespace().map(|module| (module, layer))),
        }
    }
    layers
}

/// Returns the modules below the source directory `src`, without crate roots and tests.
fn modules<'a>(src: &str, files: &'a [(String, String)]) -> Vec<Module<'a>> {
    let module = |(file, source): &'a (String, String)| {
        let inside = file.strip_prefix(src)?.strip_suffix(".rs")?;
        if matches!(inside, "lib" | "main") || inside.starts_with("bin/") || is_test_file(file) {
            return None;
        }
        let path = inside.trim_end_matches("/mod").split('/').collect();
        Some(Module { file, path, tokens: tokens(source) })
    };
    files.iter().filter_map(module).collect()
}

fn import_findings(module: &Module<'_>, layers: &Layers<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for path in paths(&module.tokens) {
        let Some(target) = resolve(&module.path, &path.segments) else { continue };
        // The two paths are compared at the first segment in which they differ.
        let depth = module.path.iter().zip(&target).take_while(|(a, b)| a == b).count();
        let (Some(from), Some(to)) = (module.path.get(depth), target.get(depth)) else { continue };
        let Some(siblings) = layers.get(module.path[..depth].join("::").as_str()) else { continue };
        let location = format!("{}:{}", module.file, path.line);
        match (siblings.get(from), siblings.get(to)) {
            (Some(own), Some(used)) if used >= own => {
                found
                    .push(format!("{location}: {from} must not use {to}: it is not a lower layer"));
            }
            (_, None) if depth == 0 => found.push(format!(
                "{location}: {to} comes from the crate root: import it from a lower module"
            )),
            _ => {}
        }
    }
    found
}

/// Checks the calls `self.name(` and `x_handler().name(` in the children of `parent`. The methods of
/// `parent` itself are above all layers.
fn call_findings(modules: &[Module<'_>], layers: &Layers<'_>, parent: &str) -> Vec<String> {
    let Some(siblings) = layers.get(parent) else { return Vec::new() };
    let parent: Vec<_> = parent.split("::").collect();
    let mut defined = Vec::new();
    let mut calls = Vec::new();
    for module in modules {
        let Some(child) = module.path.strip_prefix(&parent[..]) else { continue };
        let layer = child.first().and_then(|child| siblings.get(child)).unwrap_or(&usize::MAX);
        let words: Vec<_> = module.tokens.iter().map(|(_, text)| text.as_str()).collect();
        for (index, (line, name)) in module.tokens.iter().enumerate() {
            let call = (name, module.file, layer, line);
            match (&words[..index], &words[index + 1..]) {
                ([.., "fn"], ["(", "&", ..]) => defined.push((name, module.file, layer)),
                ([.., "self", "."], ["(", ..]) => calls.push(call),
                ([.., lender, "(", ")", "."], ["(", ..]) if lender.ends_with("_handler") => {
                    calls.push(call);
                }
                _ => {}
            }
        }
    }
    let mut found = Vec::new();
    for (name, file, own, line) in calls {
        let homes: Vec<_> = defined.iter().filter(|(method, ..)| *method == name).collect();
        if !homes.is_empty() && homes.iter().all(|(_, home, used)| *home != file && *used >= own) {
            found.push(format!("{file}:{line}: the method {name} is not in a lower layer"));
        }
    }
    found
}

/// Returns a `crate::` or `super::` path relative to the crate root, and `None` for other paths.
fn resolve<'a>(module: &[&'a str], segments: &'a [String]) -> Option<Vec<&'a str>> {
    let parents = segments.iter().take_while(|segment| *segment == "super").count();
    let (base, rest) = match segments[0].as_str() {
        "crate" => (&module[..0], &segments[1..]),
        "super" => (&module[..module.len().saturating_sub(parents)], &segments[parents..]),
        _ => return None,
    };
    Some(base.iter().copied().chain(rest.iter().map(String::as_str)).collect())
}

fn impl_findings(modules: &[Module<'_>]) -> Vec<String> {
    let mut defined = BTreeSet::new();
    for module in modules {
        for pair in module.tokens.windows(2) {
            if matches!(pair[0].1.as_str(), "struct" | "enum" | "trait" | "type") {
                defined.insert((pair[1].1.as_str(), module.path[0]));
            }
        }
    }
    let mut found = Vec::new();
    for module in modules {
        for (line, name) in inherent_impls(&module.tokens) {
            let owner = defined.iter().find(|(defined, _)| defined == name);
            if let Some((_, owner)) = owner
                && !defined.contains(&(name.as_str(), module.path[0]))
            {
                found.push(format!("{}:{line}: `impl {name}` belongs in {owner}", module.file));
            }
        }
    }
    found
}

/// Returns the type name of each `impl` block that implements no trait.
fn inherent_impls(tokens: &[Token]) -> Vec<&Token> {
    let mut found = Vec::new();
    for (index, (_, text)) in tokens.iter().enumerate() {
        // After any other token, `impl` is part of a type.
        let starts_item = index == 0 || matches!(tokens[index - 1].1.as_str(), "}" | ";" | "]");
        if text != "impl" || !starts_item {
            continue;
        }
        let mut depth = 0_usize;
        let mut name = None;
        let mut previous = "";
        for token in &tokens[index + 1..] {
            match token.1.as_str() {
                "<" => depth += 1,
                ">" if previous != "-" => depth = depth.saturating_sub(1),
                "{" | "where" => break,
                "for" if depth == 0 => {
                    name = None;
                    break;
                }
                _ if depth == 0 => name = Some(token),
                _ => {}
            }
            previous = &token.1;
        }
        found.extend(name);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a crate with the layers `low`, `left right`, `top`, in which one file has `source`.
    fn check(file: &str, source: &str) -> Vec<String> {
        let layers = "low # comment\nleft right\ntop\n[top]\nfirst\nsecond\n";
        let mut files = vec![("crates/a/layers.txt".to_owned(), layers.to_owned())];
        for name in ["low", "left", "right", "top/first", "top/second"] {
            files.push((format!("crates/a/src/{name}.rs"), String::new()));
        }
        files.push(("crates/a/src/low/state.rs".to_owned(), "struct State<T>(T);".to_owned()));
        files.push((format!("crates/a/src/{file}"), source.to_owned()));
        crate_findings("a", &files)
    }

    #[test]
    fn downward_import_is_accepted() {
        assert_eq!(check("left/x.rs", "use crate::low::A; use super::B;"), [""; 0]);
        assert_eq!(check("top/second/x.rs", "use super::super::first::A;"), [""; 0]);
    }

    #[test]
    fn upward_import_is_reported() {
        let found = check("left/x.rs", "\nuse crate::{low::A, top::B};");
        assert_eq!(
            found,
            ["crates/a/src/left/x.rs:2: left must not use top: it is not a lower layer"]
        );
        assert_eq!(check("top/first/x.rs", "fn f() { crate::top::second::g() }").len(), 1);
    }

    #[test]
    fn import_within_a_layer_is_reported() {
        assert_eq!(check("left/x.rs", "use super::super::right::A;").len(), 1);
    }

    #[test]
    fn import_through_the_crate_root_is_reported() {
        assert!(check("left/x.rs", "use crate::Broker;")[0].contains("crate root"));
    }

    #[test]
    fn module_without_a_layer_is_reported() {
        assert_eq!(check("new.rs", ""), ["crates/a/layers.txt: module new has no layer"]);
        assert_eq!(check("top/new.rs", "").len(), 1);
    }

    #[test]
    fn impl_outside_the_module_of_its_type_is_reported() {
        let source = "use x::y;\nimpl<T: Fn() -> u8> State<T> {}";
        let expected = "crates/a/src/left/x.rs:2: `impl State` belongs in low";
        assert_eq!(check("left/x.rs", source), [expected]);
        assert_eq!(check("low/x.rs", source), [""; 0]);
        assert_eq!(check("left/x.rs", "impl Trait for State {}\nfn f(x: impl State) {}"), [""; 0]);
    }

    #[test]
    fn upward_method_call_is_reported() {
        let files = [
            ("top.rs", "fn c(&self) { self.b() }"),
            ("top/first.rs", "fn a(&self) { self.a(); x_handler().b() }"),
            ("top/second.rs", "fn b(&mut self) { self.a(); self.c() }"),
        ];
        let files = files.map(|(file, source)| (file.to_owned(), source.to_owned()));
        let expected = [
            "top/first.rs:1: the method b is not in a lower layer",
            "top/second.rs:1: the method c is not in a lower layer",
        ];
        let layers = parse("[top]\nfirst\nsecond");
        assert_eq!(call_findings(&modules("", &files), &layers, "top"), expected);
    }

    #[test]
    fn tests_are_exempt() {
        assert_eq!(check("low/tests.rs", "use crate::top::A;"), [""; 0]);
    }
}
