//! Describes the types that services store or send between their processes, by parsing the sources.
//!
//! A type counts as stored if it derives a protobuf `Message`, or if it derives both `Serialize` and
//! `Deserialize` but not `ToSchema`, which marks the types of the REST API. These are the root types. The
//! types of their fields count as stored too.
//!
//! A renamed type that has a deprecated alias is described under its former name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Result;
use syn::visit::{self, Visit};
use syn::{Attribute, Fields, Ident, ItemEnum, ItemMod, ItemStruct, Visibility};

use crate::Facts;
use crate::aliases::Aliases;
use crate::syntax::{attribute_arguments, is_test, parse_source, tokens_to_string};
use crate::unlisted::serde_option;

/// Describes each stored type as `CRATE::Type`, with its fields and variants.
///
/// # Errors
/// Fails if a source file cannot be read or parsed.
pub fn describe(root: &Path) -> Result<Facts> {
    let mut scanner = Scanner::default();
    let mut manifests = crate::files(&root.join("crates"), "toml")?;
    manifests.push(root.join("bin/hearthd/Cargo.toml"));
    for manifest in manifests {
        let sources = manifest.with_file_name("src");
        // A crate has the name of its manifest's directory, which is the last path component but one.
        let name = manifest.iter().nth_back(1).unwrap_or_default().to_string_lossy();
        let is_crate = manifest.ends_with("Cargo.toml") && sources.is_dir();
        let is_test_crate = test_env::is_support_crate(&name) || name.ends_with("-sim");
        if !is_crate || is_test_crate {
            continue;
        }
        scanner.crate_name = name.into_owned();
        scanner.aliases = Aliases::read(&sources)?;
        for file in crate::files(&sources, "rs")? {
            let is_test_file = file.strip_prefix(&sources)?.to_string_lossy().contains("tests");
            if is_test_file {
                continue;
            }
            let source = crate::read(&file)?;
            // Parsing dominates the run time, so skip files that mention none of the relevant derives.
            // `erialize` matches both `Serialize` and `Deserialize`.
            let may_have_types = ["erialize", "Message", "Oneof"]
                .iter()
                .any(|word| source.contains(word));
            if may_have_types {
                scanner.visit_file(&parse_source(&file, &source)?);
            }
        }
    }
    Ok(scanner.stored_types())
}

/// A struct or enum that derives a serde or protobuf trait.
#[derive(Default)]
struct SerializedType {
    crate_name: String,
    name: String,
    /// The name in the baseline. It equals `name` unless the type was renamed.
    former_name: String,
    /// Whether the type is stored in its own right, rather than only as a field of a stored type.
    is_root: bool,
    /// The stored names of the fields and variants.
    members: BTreeSet<String>,
    /// Every identifier that appears in the types of the fields.
    referenced_names: BTreeSet<String>,
}

impl SerializedType {
    /// Adds the fields of a struct or variant. `prefix` is empty for a struct, and `VARIANT.` for a variant.
    fn add_fields(&mut self, prefix: &str, fields: &Fields) {
        for (index, field) in fields.iter().enumerate() {
            let is_skipped = attribute_arguments(&field.attrs, "serde")
                .iter()
                .any(|option| option == "skip");
            if is_skipped {
                continue;
            }
            let name = match &field.ident {
                Some(ident) => ident.to_string(),
                None => index.to_string(),
            };
            // A protobuf `oneof` field has no tag of its own. Its tags are recorded with the variants of the
            // enum that is its type.
            let is_oneof = attribute_arguments(&field.attrs, "prost")
                .iter()
                .any(|option| option.starts_with("oneof"));
            if !is_oneof {
                self.members
                    .insert(format!("{prefix}{}", stored_name(name, &field.attrs)));
            }
            let field_type = tokens_to_string(&field.ty);
            let words = field_type.split(|character: char| !character.is_alphanumeric());
            self.referenced_names.extend(words.map(str::to_owned));
        }
    }
}

/// Returns the stored name or protobuf tag of a field or variant. Names are normalized to snake case, so
/// renaming a variant while keeping its name with `#[serde(rename)]` is not reported as a change.
fn stored_name(name: String, attributes: &[Attribute]) -> String {
    let prost = attribute_arguments(attributes, "prost");
    if let Some(tag) = prost.iter().find_map(|option| option.strip_prefix("tag = ")) {
        return format!("tag_{}", tag.trim_matches('"'));
    }
    let serialized_name = serde_option(attributes, "rename").unwrap_or(name);
    to_snake_case(&serialized_name)
}

fn to_snake_case(name: &str) -> String {
    let mut snake_case = String::new();
    for character in name.chars() {
        if character.is_uppercase() && !snake_case.is_empty() {
            snake_case.push('_');
        }
        snake_case.push(if character == '-' {
            '_'
        } else {
            character.to_ascii_lowercase()
        });
    }
    snake_case
}

/// Collects the serialized types of all crates. `crate_name` and `aliases` are those of the crate that is
/// being visited.
#[derive(Default)]
struct Scanner {
    crate_name: String,
    aliases: Aliases,
    types: Vec<SerializedType>,
}

impl Scanner {
    /// Registers a type and returns its entry, or returns `None` if the type is not serialized.
    fn register_type(&mut self, name: &Ident, attributes: &[Attribute]) -> Option<&mut SerializedType> {
        let derived = attribute_arguments(attributes, "derive");
        let derives = |name: &str| derived.iter().any(|derive_name| derive_name == name);
        let is_protobuf = derives("Message") || derives("Oneof");
        if !is_protobuf && !derives("Serialize") && !derives("Deserialize") {
            return None;
        }
        let is_serde_record = derives("Serialize") && derives("Deserialize") && !derives("ToSchema");
        let name = name.to_string();
        self.types.push(SerializedType {
            crate_name: self.crate_name.clone(),
            former_name: self.aliases.former_name(&name).to_owned(),
            name,
            is_root: is_protobuf || is_serde_record,
            ..SerializedType::default()
        });
        self.types.last_mut()
    }

    /// Returns the root types and every type that is reachable through their fields.
    fn stored_types(&self) -> Facts {
        let mut by_name: BTreeMap<&str, Vec<&SerializedType>> = BTreeMap::new();
        for candidate in &self.types {
            by_name.entry(&candidate.name).or_default().push(candidate);
            // A field may also refer to the type by its alias.
            if candidate.former_name != candidate.name {
                by_name.entry(&candidate.former_name).or_default().push(candidate);
            }
        }
        let mut facts = Facts::default();
        let mut pending: Vec<&SerializedType> =
            self.types.iter().filter(|candidate| candidate.is_root).collect();
        while let Some(stored) = pending.pop() {
            for member in &stored.members {
                facts.add(&format!("{}::{}", stored.crate_name, stored.former_name), member);
            }
            // The scanner cannot resolve paths, so a name refers to every type that has this name.
            for name in &stored.referenced_names {
                // Taking the name out of the map ensures that it is followed only once.
                let referenced = by_name.remove(name.as_str()).unwrap_or_default();
                // The roots were queued at the start.
                pending.extend(referenced.into_iter().filter(|candidate| !candidate.is_root));
            }
        }
        facts
    }
}

impl Visit<'_> for Scanner {
    fn visit_item_mod(&mut self, module: &ItemMod) {
        if !is_test(&module.attrs) {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_struct(&mut self, item: &ItemStruct) {
        if let Some(entry) = self.register_type(&item.ident, &item.attrs) {
            entry.add_fields("", &item.fields);
            // A private struct in a client crate only wraps a REST response and is not stored, unless it has
            // a format version.
            let is_private = matches!(item.vis, Visibility::Inherited);
            let is_in_client = entry.crate_name.ends_with("-client");
            let has_version = entry.members.contains("v") || entry.members.contains("version");
            if is_private && is_in_client && !has_version {
                entry.is_root = false;
            }
        }
    }

    fn visit_item_enum(&mut self, item: &ItemEnum) {
        let Some(entry) = self.register_type(&item.ident, &item.attrs) else {
            return;
        };
        for variant in &item.variants {
            let name = stored_name(variant.ident.to_string(), &variant.attrs);
            entry.add_fields(&format!("{name}."), &variant.fields);
            entry.members.insert(name);
        }
    }
}
