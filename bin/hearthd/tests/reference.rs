//! Generates the key tables of docs/guides/configuration.md.
//!
//! Keys and descriptions come from the source of the `Config` structs. Values come from `--dump-config` of an
//! example node. A value is *derived* if it is computed from the node spec, the file that describes the node.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use hearth_node::roles::ROLES;
use hearth_node::{Layout, Role, SpecFile};
use quote::ToTokens;
use syn::{Attribute, Expr, GenericArgument, Item, Lit, Meta, PathArguments, Type};
use toml::{Table, Value};

const GENERATED_MARKER: &str =
    "<!-- Generated from here on by `UPDATE_EXPECT=1 cargo test -p hearthd reference`. -->\n";
const CONTROL_PLANE_SPEC: &str = "name = 'node01'\naddress = '10.0.0.1'";
const COMPUTE_SPEC: &str = "name = 'node02'\naddress = '10.0.0.2'\nroles = ['compute']\njoined = true\n\
                       peers = [{ name = 'node01', address = '10.0.0.1' }]";
const KEY_TABLE_HEADER: &str = "\n| key | default | description |\n|---|---|---|\n";
/// The tables that several roles have. They are documented once, with the values of `SHARED_EXAMPLE_ROLE`.
const SHARED_TABLES: [&str; 3] = ["service", "tls", "chainfire_client"];
const SHARED_EXAMPLE_ROLE: &str = "flashdns";

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the sorted entries of `directory`, or nothing if the path is not a directory.
fn sorted_entries(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    paths
}

/// A struct or an enum, with the file that defines it.
#[derive(Clone, Copy)]
struct Definition<'a> {
    file: &'a Path,
    item: &'a Item,
}

/// The files of the workspace that define configuration types.
struct Sources {
    files: Vec<(PathBuf, Vec<Item>)>,
}

impl Sources {
    /// Parses each file under `crates/*/*/src` that mentions `Deserialize`.
    fn read() -> Self {
        let mut pending = vec![];
        let mut files = vec![];
        for group in sorted_entries(&workspace_root().join("crates")) {
            pending.extend(
                sorted_entries(&group)
                    .into_iter()
                    .map(|member| member.join("src")),
            );
        }
        while let Some(path) = pending.pop() {
            pending.extend(sorted_entries(&path));
            let text = fs::read_to_string(&path).unwrap_or_default();
            if path.extension().is_some_and(|extension| extension == "rs") && text.contains("Deserialize") {
                files.push((path, syn::parse_file(&text).unwrap().items));
            }
        }
        Self { files }
    }

    /// Finds the deserializable type `name` whose file shares the longest path prefix with `near`. Ties go to
    /// `config.rs`.
    fn find(&self, name: &str, near: &Path) -> Option<Definition<'_>> {
        let is_wanted_type = |item: &&Item| {
            let (ident, attributes) = match item {
                Item::Struct(item) => (&item.ident, &item.attrs),
                Item::Enum(item) => (&item.ident, &item.attrs),
                _ => return false,
            };
            ident == name && attribute_text(attributes, "derive").contains("Deserialize")
        };
        let mut candidates = vec![];
        for (file, items) in &self.files {
            if let Some(item) = items.iter().find(is_wanted_type) {
                candidates.push(Definition { file, item });
            }
        }
        let near_module = near.with_extension("");
        candidates.into_iter().max_by_key(|candidate| {
            let module = candidate.file.with_extension("");
            let shared_components = module
                .iter()
                .zip(&near_module)
                .take_while(|(a, b)| a == b)
                .count();
            (shared_components, candidate.file.ends_with("config.rs"))
        })
    }

    /// Returns the `src` directory of the crate `name`.
    fn crate_source(&self, name: &str) -> PathBuf {
        let suffix = format!("{}/src", name.replace('_', "-"));
        let mut directories = self.files.iter().flat_map(|(path, _)| path.ancestors());
        directories
            .find(|path| path.ends_with(&suffix))
            .unwrap()
            .to_owned()
    }
}

/// Returns the concatenated source text of the attributes called `name`.
fn attribute_text(attributes: &[Attribute], name: &str) -> String {
    let matching = attributes
        .iter()
        .filter(|attribute| attribute.path().is_ident(name));
    matching
        .map(|attribute| attribute.meta.to_token_stream().to_string())
        .collect()
}

/// Returns the text of an attribute if it is one line of a doc comment.
fn doc_line(attribute: &Attribute) -> Option<String> {
    if let Meta::NameValue(doc) = &attribute.meta
        && doc.path.is_ident("doc")
        && let Expr::Lit(literal) = &doc.value
        && let Lit::Str(text) = &literal.lit
    {
        return Some(text.value().trim().to_owned());
    }
    None
}

/// Returns the doc comment among `attributes` as one line.
fn description(attributes: &[Attribute]) -> String {
    let text = attributes
        .iter()
        .filter_map(doc_line)
        .collect::<Vec<_>>()
        .join(" ");
    // Strip intra-doc links, which do not work in the guide.
    text.replace(" [`", " `")
        .replace("`] ", "` ")
        .replace("`].", "`.")
}

/// A field's type with `Option` and `Vec` stripped off.
#[derive(Default)]
struct FieldType {
    name: String,
    /// Whether the outermost type is an `Option`.
    is_option: bool,
    /// Whether any of the stripped types is a `Vec`.
    is_list: bool,
}

impl FieldType {
    /// A type that is not a path, such as a tuple, gets an empty name.
    fn of(ty: &Type) -> Self {
        let Type::Path(path) = ty else {
            return Self::default();
        };
        let outermost = path.path.segments.last().unwrap();
        let is_option = outermost.ident == "Option";
        let is_vec = outermost.ident == "Vec";
        if (is_option || is_vec)
            && let PathArguments::AngleBracketed(arguments) = &outermost.arguments
            && let Some(GenericArgument::Type(argument)) = arguments.args.first()
        {
            let inner = Self::of(argument);
            return Self {
                name: inner.name,
                is_option,
                is_list: is_vec || inner.is_list,
            };
        }
        Self {
            name: outermost.ident.to_string(),
            ..Self::default()
        }
    }
}

/// The example values of one key or table. A value is `None` if the example does not have it.
#[derive(Clone, Copy, Default)]
struct Values<'a> {
    /// The value that the process runs with, which may be a default.
    effective: Option<&'a Value>,
    /// The value that is computed from the node spec.
    derived: Option<&'a Value>,
}

impl<'a> Values<'a> {
    fn get(self, key: &str) -> Self {
        Self {
            effective: self.effective.and_then(|table| table.get(key)),
            derived: self.derived.and_then(|table| table.get(key)),
        }
    }
}

/// Returns a field's key in the configuration file: the value of `#[serde(rename)]`, or else the field's
/// name.
fn key_of(field: &syn::Field) -> String {
    let serde = attribute_text(&field.attrs, "serde");
    match serde.split_once("rename = \"") {
        Some((_, rest)) => rest.split('"').next().unwrap().to_owned(),
        None => field.ident.as_ref().unwrap().to_string(),
    }
}

/// Returns whether a type is a configuration table. Only those structs have `deny_unknown_fields`; other
/// structs are documented as one value.
fn is_table(item: &Item) -> bool {
    matches!(item, Item::Struct(item) if attribute_text(&item.attrs, "serde").contains("deny_unknown_fields"))
}

/// Appends an enum's variants to a description, if serde spells them in lower case or snake case.
fn append_choices(choices: &syn::ItemEnum, text: &mut String) {
    let serde = attribute_text(&choices.attrs, "serde");
    if serde.contains("lowercase") || serde.contains("snake_case") {
        let names = choices
            .variants
            .iter()
            .map(|choice| format!("`{}`", snake_case(&choice.ident.to_string())));
        write!(text, " One of {}.", names.collect::<Vec<_>>().join(", ")).unwrap();
    }
}

/// Returns the text of a key's `default` column.
fn default_cell(values: Values, is_nested_table: bool, is_optional: bool) -> String {
    // The values in a nested table are shown in the rows of its own keys.
    if is_nested_table && values.derived.is_some() {
        "derived".to_owned()
    } else if is_nested_table && values.effective.is_some_and(Value::is_table) {
        String::new()
    } else if let Some(value) = values.derived {
        format!("derived: `{value}`")
    } else if let Some(value) = values.effective {
        format!("`{value}`")
    } else if is_optional {
        "unset".to_owned()
    } else {
        "required".to_owned()
    }
}

/// Appends one row to `page` for each key of a struct. `prefix` is the dotted path of the struct's table.
fn write_key_rows(
    sources: &Sources,
    definition: Definition<'_>,
    prefix: &str,
    values: Values,
    page: &mut String,
) {
    let Item::Struct(item) = definition.item else {
        return;
    };
    let struct_has_defaults = has_serde_default(&item.attrs);
    for field in &item.fields {
        let key = key_of(field);
        let key_values = values.get(&key);
        let field_type = FieldType::of(&field.ty);
        let type_definition = sources.find(&field_type.name, definition.file);
        let nested_table = type_definition.filter(|found| is_table(found.item));

        let mut text = description(&field.attrs);
        assert!(
            !text.is_empty(),
            "`{prefix}{key}` in {} has no description",
            definition.file.display()
        );
        if let Some(found) = type_definition
            && let Item::Enum(choices) = found.item
        {
            append_choices(choices, &mut text);
        }
        let escaped_text = text.replace('|', "\\|");
        let is_optional = struct_has_defaults || has_serde_default(&field.attrs) || field_type.is_option;
        let default = default_cell(key_values, nested_table.is_some(), is_optional);
        writeln!(page, "| `{prefix}{key}` | {default} | {escaped_text} |").unwrap();

        // The keys of a nested table follow its row.
        let Some(table) = nested_table else { continue };
        if field_type.is_list {
            let no_values = Values::default();
            write_key_rows(sources, table, &format!("{prefix}{key}[]."), no_values, page);
        } else {
            write_key_rows(sources, table, &format!("{prefix}{key}."), key_values, page);
        }
    }
}

fn has_serde_default(attributes: &[Attribute]) -> bool {
    attribute_text(attributes, "serde").contains("default")
}

fn snake_case(name: &str) -> String {
    let words = name.chars().map(|c| {
        if c.is_uppercase() {
            format!("_{c}")
        } else {
            c.to_string()
        }
    });
    words.collect::<String>().trim_start_matches('_').to_lowercase()
}

/// Returns the effective and the derived configuration of a role on an example node that runs it.
fn example_config(role: &Role) -> (Value, Value) {
    let data = tempfile::tempdir().unwrap();
    let path = SpecFile::path(data.path());
    fs::create_dir(path.parent().unwrap()).unwrap();

    // Use the first example node that runs the role. Its spec stays in the file for `--dump-config`.
    let mut derived = None;
    for spec_text in [CONTROL_PLANE_SPEC, COMPUTE_SPEC] {
        fs::write(&path, spec_text).unwrap();
        let spec = SpecFile::read(&path).unwrap().unwrap().spec().unwrap();
        let layout = Layout::new(data.path(), spec).unwrap();
        if let Some(process) = layout.processes_of(role.name).first() {
            derived = Some(layout.config_from_spec(process));
            break;
        }
    }
    let derived = derived.unwrap();

    let dump = Command::new(env!("CARGO_BIN_EXE_hearthd"))
        .args([role.name, "--dump-config", "--node"])
        .arg(&path)
        .output()
        .unwrap();
    assert!(dump.status.success(), "{dump:?}");
    // The guide writes the data directory as `DATA`.
    let parse = |text: &str| {
        let text = text.replace(data.path().to_str().unwrap(), "DATA");
        Value::Table(text.parse().unwrap())
    };
    (
        parse(&String::from_utf8(dump.stdout).unwrap()),
        parse(&derived.to_string()),
    )
}

/// Returns the module whose `run` function starts `role`, by searching the text of `src/roles.rs`. The match
/// arm `"relay" => job.run(STATELESS, kindling_server::relay::run)` gives `kindling_server::relay`.
fn entry_module(role: &Role) -> &'static str {
    let dispatch_source = include_str!("../src/roles.rs");
    let (_, arm) = dispatch_source
        .split_once(&format!("\"{}\" =>", role.name))
        .unwrap();
    let (before_run, _) = arm.split_once("::run").unwrap();
    before_run.rsplit([' ', '\n']).next().unwrap()
}

/// Returns `CRATE` if the `lib.rs` in `source_directory` has a line `pub use CRATE::config::{Config, ..}`.
fn crate_of_reexported_config(source_directory: &Path) -> Option<String> {
    let lib = fs::read_to_string(source_directory.join("lib.rs")).unwrap();
    let mut reexports = lib.lines().filter_map(|line| line.strip_prefix("pub use "));
    let (origin, _) = reexports.find_map(|path| path.split_once("::config::{Config"))?;
    // All crate names have an underscore, unlike `crate` and `self`.
    let is_other_crate = origin.contains('_');
    is_other_crate.then(|| origin.to_owned())
}

/// Finds the `Config` struct that is closest to the role's entry module.
fn config_of<'a>(sources: &'a Sources, role: &Role) -> Definition<'a> {
    let mut segments = entry_module(role).split("::");
    let server_source = sources.crate_source(segments.next().unwrap());
    let mut module_path = match crate_of_reexported_config(&server_source) {
        Some(origin) => sources.crate_source(&origin),
        None => server_source,
    };
    module_path.extend(segments);
    sources.find("Config", &module_path).unwrap()
}

fn roles_section() -> String {
    let mut page =
        "\n## Processes\n\n| role | selected by | ports | identity | start stage |\n|---|---|---|---|---|\n"
            .to_owned();
    for role in ROLES {
        let sets: Vec<_> = role.sets.iter().map(|set| format!("`{set}`")).collect();
        let ports: Vec<_> = role.ports.iter().map(|port| port.standard.to_string()).collect();
        let name = role.name;
        let identity = role.identity;
        let stage = if role.starts_first {
            "first".to_owned()
        } else {
            role.stage.to_string()
        };
        writeln!(
            page,
            "| `{name}` | {} | {} | `{identity}` | {stage} |",
            sets.join(", "),
            ports.join(", ")
        )
        .unwrap();
    }

    page
}

fn node_spec_section(sources: &Sources) -> String {
    // The defaults are those of a new spec. The name has no default, and `joined` is not serialized if false.
    let mut spec = Table::try_from(hearth_node::NodeSpec::new("node01".parse().unwrap())).unwrap();
    spec.remove("name");
    spec.insert("joined".to_owned(), false.into());
    let spec = Value::Table(spec);
    let mut page = format!("\n## Keys of the node spec\n{KEY_TABLE_HEADER}");
    let definition = sources
        .find("NodeSpec", &sources.crate_source("hearth-node"))
        .unwrap();
    let values = Values {
        effective: Some(&spec),
        derived: None,
    };
    let no_prefix = "";
    write_key_rows(sources, definition, no_prefix, values, &mut page);

    page
}

fn process_keys_section(sources: &Sources) -> String {
    let mut page = String::from(
        "\n## Keys of the processes\n\nDerived values are those of a node `node01` at 10.0.0.1.\n",
    );
    let mut shared_rows = BTreeMap::new();
    for role in ROLES {
        let (effective, derived) = example_config(role);
        let values = Values {
            effective: Some(&effective),
            derived: Some(&derived),
        };
        let config = config_of(sources, role);
        let Item::Struct(config_struct) = config.item else {
            unreachable!()
        };
        let heading = format!(
            "\n### {}\n\n{}. Its table in the file is `[{}]`.\n{KEY_TABLE_HEADER}",
            role.name, role.about, role.table
        );
        page.push_str(&heading);
        // Each field of `Config` is a table: either the role's own, or one of `SHARED_TABLES`.
        for field in &config_struct.fields {
            let table = field.ident.as_ref().unwrap().to_string();
            let definition = sources.find(&FieldType::of(&field.ty).name, config.file).unwrap();
            let table_values = values.get(&table);
            let is_shared = SHARED_TABLES.contains(&table.as_str());
            if !is_shared {
                let prefix = format!("{}.", role.name);
                write_key_rows(sources, definition, &prefix, table_values, &mut page);
            } else if role.name == SHARED_EXAMPLE_ROLE {
                let prefix = format!("ROLE.{table}.");
                let rows = shared_rows.entry(table).or_default();
                write_key_rows(sources, definition, &prefix, table_values, rows);
            }
        }
    }

    let rows: String = SHARED_TABLES
        .iter()
        .map(|table| shared_rows[*table].as_str())
        .collect();
    write!(
        page,
        "\n### Keys of every role\n\nThe values are those of `flashdns`. Only clients of Chainfire have `chainfire_client`.\n{KEY_TABLE_HEADER}{rows}"
    )
    .unwrap();

    page
}

#[test]
fn the_reference_is_up_to_date() {
    let sources = Sources::read();
    let page = [
        roles_section(),
        node_spec_section(&sources),
        process_keys_section(&sources),
    ]
    .concat();
    let path = workspace_root().join("docs/guides/configuration.md");
    let current = fs::read_to_string(&path).unwrap();
    let (prose, _) = current.split_once(GENERATED_MARKER).unwrap();
    expect_test::expect_file![path].assert_eq(&format!("{prose}{GENERATED_MARKER}{page}"));
}
