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

const MARKER: &str =
    "<!-- Generated from here on by `UPDATE_EXPECT=1 cargo test -p hearthd reference`. -->\n";
const CONTROL_PLANE_SPEC: &str = "name = 'node01'\naddress = '10.0.0.1'";
const COMPUTE_SPEC: &str = "name = 'node02'\naddress = '10.0.0.2'\nroles = ['compute']\njoined = true\n\
                       peers = [{ name = 'node01', address = '10.0.0.1' }]";
const HEADER: &str = "\n| key | default | description |\n|---|---|---|\n";
const SHARED_TABLES: [&str; 3] = ["service", "tls", "chainfire_client"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the sorted entries of `directory`, or nothing if the path is not a directory.
fn children(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    paths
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
        for group in children(&root().join("crates")) {
            pending.extend(children(&group).into_iter().map(|member| member.join("src")));
        }
        while let Some(path) = pending.pop() {
            pending.extend(children(&path));
            let text = fs::read_to_string(&path).unwrap_or_default();
            if path.extension().is_some_and(|extension| extension == "rs") && text.contains("Deserialize") {
                files.push((path, syn::parse_file(&text).unwrap().items));
            }
        }
        Self { files }
    }

    /// Finds the deserializable type `name` whose file shares the longest path prefix with `near`. Ties go to
    /// `config.rs`.
    fn find(&self, name: &str, near: &Path) -> Option<(&Path, &Item)> {
        let is_wanted_type = |item: &&Item| {
            let (ident, attributes) = match item {
                Item::Struct(item) => (&item.ident, &item.attrs),
                Item::Enum(item) => (&item.ident, &item.attrs),
                _ => return false,
            };
            ident == name && attribute_text(attributes, "derive").contains("Deserialize")
        };
        let mut candidates = vec![];
        for (path, items) in &self.files {
            if let Some(item) = items.iter().find(is_wanted_type) {
                candidates.push((path.as_path(), item));
            }
        }
        candidates.into_iter().max_by_key(|(path, _)| {
            let stem = path.with_extension("");
            let near = near.with_extension("");
            let shared_components = stem.iter().zip(&near).take_while(|(a, b)| a == b).count();
            (shared_components, path.ends_with("config.rs"))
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

/// Strips `Option` and `Vec` from a type. Returns the inner type's name and the wrappers, outermost first.
fn unwrap_type(ty: &Type) -> (String, Vec<String>) {
    let Type::Path(path) = ty else {
        return Default::default();
    };
    let last = path.path.segments.last().unwrap();
    if let PathArguments::AngleBracketed(arguments) = &last.arguments
        && let Some(GenericArgument::Type(inner)) = arguments.args.first()
        && (last.ident == "Option" || last.ident == "Vec")
    {
        let (name, wrappers) = unwrap_type(inner);
        return (name, [vec![last.ident.to_string()], wrappers].concat());
    }
    (last.ident.to_string(), vec![])
}

/// The values of a configuration table: the effective ones, and the subset that is derived from the node
/// spec.
#[derive(Clone, Copy, Default)]
struct Values<'a> {
    effective: Option<&'a Value>,
    derived: Option<&'a Value>,
}

impl<'a> Values<'a> {
    fn get(self, key: &str) -> Self {
        let get = |value: Option<&'a Value>| value?.get(key);
        Self {
            effective: get(self.effective),
            derived: get(self.derived),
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

/// Returns whether a type is documented as a nested table. Such structs reject unknown fields.
fn is_table(item: &Item) -> bool {
    matches!(item, Item::Struct(item) if attribute_text(&item.attrs, "serde").contains("deny_unknown_fields"))
}

/// Appends an enum's choices to a description, if the file spells them in lower case or snake case.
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

/// Appends one row for each key of a struct that [`Sources::find`] returned.
fn write_key_rows(
    sources: &Sources,
    definition: (&Path, &Item),
    prefix: &str,
    values: Values,
    page: &mut String,
) {
    let (file, item) = definition;
    let Item::Struct(item) = item else { return };
    let all_optional = attribute_text(&item.attrs, "serde").contains("default");
    for field in &item.fields {
        let key = key_of(field);
        let (type_name, wrappers) = unwrap_type(&field.ty);
        let values = values.get(&key);
        let is_list = wrappers.iter().any(|wrapper| wrapper == "Vec");
        let mut text = description(&field.attrs);
        assert!(
            !text.is_empty(),
            "`{prefix}{key}` in {} has no description",
            file.display()
        );
        let field_type = sources.find(&type_name, file);
        let table = field_type.filter(|(_, item)| is_table(item));
        if let Some((_, Item::Enum(choices))) = field_type {
            append_choices(choices, &mut text);
        }
        let is_optional = all_optional
            || attribute_text(&field.attrs, "serde").contains("default")
            || wrappers.first().is_some_and(|outermost| outermost == "Option");
        let default = default_cell(values, table.is_some(), is_optional);
        writeln!(
            page,
            "| `{prefix}{key}` | {default} | {} |",
            text.replace('|', "\\|")
        )
        .unwrap();

        // The keys of a nested table follow its row. The tables in a list have no example values.
        match table {
            Some(table) if is_list => write_key_rows(
                sources,
                table,
                &format!("{prefix}{key}[]."),
                Values::default(),
                page,
            ),
            Some(table) => write_key_rows(sources, table, &format!("{prefix}{key}."), values, page),
            None => {}
        }
    }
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
    let parse = |text: &str| {
        let text = text.replace(data.path().to_str().unwrap(), "DATA");
        Value::Table(text.parse().unwrap())
    };
    (
        parse(&String::from_utf8(dump.stdout).unwrap()),
        parse(&derived.to_string()),
    )
}

/// Finds the `Config` struct of the function that `src/roles.rs` runs for `role`.
fn config_of<'a>(sources: &'a Sources, role: &Role) -> (&'a Path, &'a Item) {
    // The role's match arm looks like `"relay" => job.run(STATELESS, kindling_server::relay::run)`. The
    // module is the word before `::run`.
    let (_, arm) = include_str!("../src/roles.rs")
        .split_once(&format!("\"{}\" =>", role.name))
        .unwrap();
    let (before_run, _) = arm.split_once("::run").unwrap();
    let module = before_run.rsplit([' ', '\n']).next().unwrap();
    let mut segments = module.split("::");
    let server_source = sources.crate_source(segments.next().unwrap());

    // A server may re-export its `Config` with `pub use ORIGIN::config::{Config, ..}`. `ORIGIN` is another
    // crate if it has an underscore, as all crate names do.
    let lib = fs::read_to_string(server_source.join("lib.rs")).unwrap();
    let reexport = lib
        .lines()
        .find_map(|line| line.strip_prefix("pub use ")?.split_once("::config::{Config"));
    let mut module_path = match reexport {
        Some((origin, _)) if origin.contains('_') => sources.crate_source(origin),
        _ => server_source,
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
        let stage = role.stage;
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
    let mut page = format!("\n## Keys of the node spec\n{HEADER}");
    let item = sources
        .find("NodeSpec", &sources.crate_source("hearth-node"))
        .unwrap();
    write_key_rows(
        sources,
        item,
        "",
        Values {
            effective: Some(&spec),
            derived: None,
        },
        &mut page,
    );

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
        let (file, Item::Struct(config)) = config_of(sources, role) else {
            unreachable!()
        };
        let heading = format!(
            "\n### {}\n\n{}. Its table in the file is `[{}]`.\n{HEADER}",
            role.name, role.about, role.table
        );
        page.push_str(&heading);
        for field in &config.fields {
            let table = field.ident.as_ref().unwrap().to_string();
            let (type_name, _) = unwrap_type(&field.ty);
            let item = sources.find(&type_name, file).unwrap();
            if !SHARED_TABLES.contains(&table.as_str()) {
                write_key_rows(
                    sources,
                    item,
                    &format!("{}.", role.name),
                    values.get(&table),
                    &mut page,
                );
            } else if role.name == "flashdns" {
                // The shared tables are documented once, with this role as the example.
                let rows = shared_rows.entry(table.clone()).or_default();
                write_key_rows(sources, item, &format!("ROLE.{table}."), values.get(&table), rows);
            }
        }
    }

    let rows: String = SHARED_TABLES
        .iter()
        .map(|table| shared_rows[*table].as_str())
        .collect();
    write!(
        page,
        "\n### Keys of every role\n\nThe values are those of `flashdns`. Only clients of Chainfire have `chainfire_client`.\n{HEADER}{rows}"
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
    let path = root().join("docs/guides/configuration.md");
    let current = fs::read_to_string(&path).unwrap();
    let (prose, _) = current.split_once(MARKER).unwrap();
    expect_test::expect_file![path].assert_eq(&format!("{prose}{MARKER}{page}"));
}
