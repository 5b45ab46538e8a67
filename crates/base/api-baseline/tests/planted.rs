//! Tests that each compatibility check detects breaking changes. Every test modifies a small interface, one
//! change at a time, and expects the check to name the break. A check describes an interface as [`Facts`],
//! which are one-line statements such as `--size VALUE`, and reports those that are gone.

use std::fs;
use std::path::Path;

use api_baseline::{Facts, command_line, config, grpc, openapi, rust_api, terraform, unlisted};
use clap::{Arg, ArgAction, Command};
use serde_json::{Value, json};

/// The expectation for a compatible change.
const NO_BREAKS: &str = "";

/// Asserts that one of `breaks` contains `expected`. If `expected` is [`NO_BREAKS`], `breaks` must be empty.
#[track_caller]
fn assert_breaks(breaks: &[String], expected: &str) {
    let is_as_expected = if expected == NO_BREAKS {
        breaks.is_empty()
    } else {
        breaks.iter().any(|message| message.contains(expected))
    };
    assert!(is_as_expected, "expected `{expected}`, got {breaks:?}");
}

/// Writes `source` to `file` in a temporary directory, and takes its description as the baseline. Then, for
/// each edit `(from, to, expected)`, replaces `from` with `to` in the original source and checks the breaks.
fn check_edits(
    file: &str,
    source: &str,
    describe: impl Fn(&Path) -> Facts,
    compare: fn(&Facts, &Facts) -> Vec<String>,
    edits: &[(&str, &str, &str)],
) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(file);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, source).unwrap();
    // A real baseline is stored as text, so this one takes the same round trip.
    let old = Facts::parse(&describe(dir.path()).to_string());
    for (from, to, expected) in edits {
        assert!(source.contains(from), "{from}");
        fs::write(&path, source.replace(from, to)).unwrap();
        assert_breaks(&compare(&old, &describe(dir.path())), expected);
    }
}

#[test]
fn command_line_breaks_are_found() {
    // The baseline is `p create NAME [--size VALUE] [--kind a|b]...`. Each case is a changed `create`
    // command.
    let create = || {
        Command::new("create")
            .alias("new")
            .arg(Arg::new("name").required(true))
            .arg(
                Arg::new("size")
                    .long("size")
                    .short('s')
                    .env("PLANTED_SIZE")
                    .hide(true),
            )
            .arg(
                Arg::new("kind")
                    .long("kind")
                    .value_parser(["a", "b"])
                    .action(ArgAction::Append),
            )
    };
    let describe = |command: Command| command_line::describe(Command::new("p").subcommand(command));
    let with_size_arg = |change: fn(Arg) -> Arg| create().mut_arg("size", change);
    let new_arg = || Arg::new("zone").long("zone");
    for (changed, expected) in [
        (create().arg(new_arg()), NO_BREAKS),
        (create().name("make").alias("create"), NO_BREAKS),
        (with_size_arg(|arg| arg.long("bytes").alias("size")), NO_BREAKS),
        (create().mut_arg("name", |arg| arg.required(false)), NO_BREAKS),
        (create().name("make"), "`p create` is gone"),
        (create().alias(None), "`p new` is gone"),
        (with_size_arg(|arg| arg.long("bytes")), "`--size VALUE` is gone"),
        (with_size_arg(|arg| arg.short(None)), "`-s VALUE` is gone"),
        (with_size_arg(|arg| arg.env(None)), "$PLANTED_SIZE` is gone"),
        (
            with_size_arg(|arg| arg.action(ArgAction::SetTrue)),
            "`--size VALUE` is gone",
        ),
        (
            create().mut_arg("name", |arg| arg.long("name")),
            "`#1 VALUE` is gone",
        ),
        (
            create().mut_arg("kind", |arg| arg.value_parser(["a"])),
            "`--kind = b` is gone",
        ),
        (
            create().mut_arg("kind", |arg| arg.action(ArgAction::Set)),
            "`--kind repeats` is gone",
        ),
        (create().arg(new_arg().required(true)), "`--zone` is now required"),
        (
            create().arg(new_arg().required_unless_present("size")),
            "`--zone` is now required",
        ),
        (
            create().arg(Arg::new("second").required(true)),
            "`#2` is now required",
        ),
    ] {
        assert_breaks(&describe(create()).breaks(&describe(changed)), expected);
    }
}

/// A change to one key of a JSON object.
enum Edit {
    Remove,
    Append(Value),
    Set(Value),
}

#[test]
fn rest_breaks_are_found() {
    let first_release = api_baseline::RELEASES[0];
    let old = openapi::load(
        &api_baseline::directory(first_release).join("openapi"),
        "plasmavmc",
    )
    .unwrap();
    // In a JSON pointer, `~1` stands for `/`.
    let vms = "/paths/~1v1~1projects~1{project}~1vms";
    let schemas = "/components/schemas";
    let parameter = |required: bool| json!({"name": "zone", "in": "query", "required": required});
    // Columns: a pointer to an object in the document, one of its keys, the edit of that key, and the break.
    for (pointer, key, edit, expected) in [
        (
            format!("{vms}/get"),
            "parameters",
            Edit::Append(parameter(false)),
            NO_BREAKS,
        ),
        (
            format!("{schemas}/Vm/properties"),
            "zone",
            Edit::Set(json!({"type": "string"})),
            NO_BREAKS,
        ),
        (
            vms.to_owned(),
            "post",
            Edit::Remove,
            "POST /v1/projects/{project}/vms is gone",
        ),
        (
            format!("{vms}/get"),
            "parameters",
            Edit::Remove,
            "parameter \"project\" is gone",
        ),
        (
            format!("{vms}/get"),
            "parameters",
            Edit::Append(parameter(true)),
            "\"zone\" is now required",
        ),
        (
            format!("{schemas}/Vm/properties"),
            "address",
            Edit::Remove,
            ".address is gone",
        ),
        (
            format!("{schemas}/Vm"),
            "required",
            Edit::Remove,
            ".name may now be missing",
        ),
        (
            format!("{schemas}/Vm/properties"),
            "name",
            Edit::Set(json!({"type": "integer"})),
            ".name changed its type",
        ),
        (
            format!("{schemas}/VmCreate/properties"),
            "user_data",
            Edit::Remove,
            "request .user_data is gone",
        ),
        (
            format!("{schemas}/VmCreate"),
            "required",
            Edit::Append(json!("user_data")),
            ".user_data is now required",
        ),
        (
            schemas.to_owned(),
            "VmState",
            Edit::Set(json!({"type": "string", "enum": ["running"]})),
            "value \"stopped\" is gone",
        ),
    ] {
        let mut new = old.clone();
        let object = new.pointer_mut(&pointer).unwrap().as_object_mut().unwrap();
        match edit {
            Edit::Remove => assert!(object.remove(key).is_some()),
            Edit::Append(item) => object[key].as_array_mut().unwrap().push(item),
            Edit::Set(value) => {
                object.insert(key.to_owned(), value);
            }
        }
        assert_breaks(&openapi::breaks(&old, &new), expected);
    }
}

#[test]
fn terraform_breaks_are_found() {
    let source = r#"{"provider_schemas": {"p": {"resource_schemas": {"vm": {"block": {"attributes": {
        "name": {"type": "string", "required": true}, "cpus": {"type": "number", "optional": true}}}}}}}}"#;
    let edits = [
        ("required", "optional", NO_BREAKS),
        ("optional", "required", "`cpus` is now required"),
        ("optional", "computed", "`cpus can be set` is gone"),
        ("number", "string", r#"`cpus: "number"` is gone"#),
        ("vm", "instance", "`resource vm` is gone"),
    ];
    let describe = |dir: &Path| {
        terraform::describe(&serde_json::from_slice(&fs::read(dir.join("a.json")).unwrap()).unwrap())
    };
    check_edits("a.json", source, describe, Facts::breaks, &edits);
}

#[test]
fn grpc_breaks_are_found() {
    let source = "syntax = \"proto3\"; service S { rpc Get(M) returns (M); } message M { string a = 1; } enum E { X = 0; Y = 1; }";
    let edits = [
        ("a = 1;", "a = 1; bool b = 2;", NO_BREAKS),
        ("rpc Get", "rpc Read", "`Get(M) -> M` is gone"),
        ("returns (M)", "returns (stream M)", "`Get(M) -> M` is gone"),
        ("string a = 1;", "", "`string a = 1` is gone"),
        ("a = 1", "a = 2", "`string a = 1` is gone"),
        ("Y = 1;", "", "`Y = 1` is gone"),
    ];
    check_edits(
        "a.proto",
        source,
        |dir| grpc::describe(dir).unwrap(),
        Facts::breaks,
        &edits,
    );
}

#[test]
fn client_crate_breaks_are_found() {
    let source =
        "pub struct S { pub a: u8 } pub enum E { X, Y } impl S { pub fn get(&self, n: u8) {} } pub fn f() {}";
    let edits = [
        ("n: u8", "count: u8", NO_BREAKS),
        (
            "pub fn f() {}",
            "mod m { pub fn f() {} } pub use m::f;",
            NO_BREAKS,
        ),
        ("pub fn f() {}", "mod m { pub fn f() {} }", "`f` is gone"),
        ("n: u8", "n: u8, m: u8", "`fn get(&Self, u8)` is gone"),
        ("pub a: u8", "pub a: u8, pub b: u8", "`b` is now required"),
        ("pub a: u8", "pub a: u8, b: u8", "`struct literal` is gone"),
        (", Y", "", "`c E::Y` is gone"),
    ];
    let describe = |dir: &Path| rust_api::describe(dir, &["c"]).unwrap();
    check_edits("c/src/lib.rs", source, describe, Facts::breaks, &edits);
}

/// The source of a client crate `c` in a release.
const RELEASED_CLIENT: &str = "
    pub struct Hello { pub a: u8 }
    pub enum Fate { Running }
    pub struct Name(pub u8);
    pub fn send(hello: &Hello) -> Fate {}";

/// The same crate after its three types were renamed, each with a correct alias. `Lookalike` is an unrelated
/// type with the same fields as `Request`.
const RENAMED_CLIENT: &str = "
    pub struct Request { pub a: u8 }
    pub struct Lookalike { pub a: u8 }
    pub enum Status { Running }
    pub struct Label(pub u8);
    pub fn send(request: &Request) -> Status {}
    mod deprecated { #[deprecated] pub type Hello = crate::Request; }
    pub use deprecated::Hello;
    #[deprecated] pub use Status as Fate;
    #[deprecated] pub use Label as Name;";

#[test]
fn a_renamed_type_needs_an_equivalent_alias_at_its_old_path() {
    let describe = |source: &str| {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("c/src")).unwrap();
        fs::write(root.path().join("c/src/lib.rs"), source).unwrap();
        rust_api::describe(root.path(), &["c"]).unwrap()
    };
    let released = describe(RELEASED_CLIENT);
    assert_breaks(&released.breaks(&describe(RENAMED_CLIENT)), NO_BREAKS);

    // Each case replaces one text in `RENAMED_CLIENT`, and thereby spoils an alias.
    for (from, to, expected) in [
        // The alias is removed, or is not exported.
        (
            "#[deprecated] pub type Hello = crate::Request;",
            "",
            "`c Hello` is gone",
        ),
        ("#[deprecated] pub use Status as Fate;", "", "`enum Fate` is gone"),
        ("pub use deprecated::Hello;", "", "mod c: `Hello` is gone"),
        // The alias points to another type, or its target has changed.
        (
            "crate::Request",
            "crate::Lookalike",
            "`fn send(&Hello) -> Fate` is gone",
        ),
        ("Status as Fate", "Lookalike as Fate", "`enum Fate` is gone"),
        (
            "Request { pub a: u8 }",
            "Request { pub a: u16 }",
            "`a: u8` is gone",
        ),
        // A type alias would break `use Fate::*` and `Name(1)`.
        ("use Status as Fate", "type Fate = Status", "`enum Fate` is gone"),
        ("use Label as Name", "type Name = Label", "`struct Name` is gone"),
    ] {
        let changed = describe(&RENAMED_CLIENT.replace(from, to));
        assert_breaks(&released.breaks(&changed), expected);
    }
}

#[test]
fn breaks_in_json_and_routes_without_a_schema_are_found() {
    let source = r#"#[derive(Serialize)] struct Row { id: u8, size: u8 }
        fn f() { json!({"event": 1, "at": 2}); router.route("/a", get(a).post(b)); }"#;
    let edits = [
        ("Row", "Line", NO_BREAKS),
        (
            "size: u8",
            r#"#[serde(rename = "size")] bytes: u8, more: u8"#,
            NO_BREAKS,
        ),
        ("size: u8", "bytes: u8", "`size` is gone"),
        ("size: u8", "#[serde(skip)] size: u8", "`size` is gone"),
        (r#", "at": 2"#, "", "`at` is gone"),
        (".post(b)", "", "`POST /a` is gone"),
    ];
    let describe = |dir: &Path| unlisted::describe(dir, &["a.rs"]).unwrap();
    check_edits("a.rs", source, describe, Facts::breaks_ignoring_names, &edits);
}

#[test]
#[expect(dead_code, reason = "the fields are only parsed")]
fn configuration_breaks_are_found() {
    use serde::Deserialize;

    /// Describes the configuration type `T`, using a sample file that sets `mode` to `A`.
    fn describe<T: serde::de::DeserializeOwned>() -> anyhow::Result<Facts> {
        let parser = |text: &str| Ok(toml::from_str::<T>(text).err().map(|error| error.to_string()));
        let mut facts = Facts::default();
        config::describe_file("f", &"mode = 'A'".parse()?, &parser, &mut facts)?;
        Ok(facts)
    }
    #[derive(Deserialize)]
    enum TwoVariants {
        A,
        B,
    }
    #[derive(Deserialize)]
    enum OneVariant {
        A,
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct File<T> {
        mode: T,
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Renamed {
        kind: Option<TwoVariants>,
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Extended<T> {
        mode: Option<TwoVariants>,
        added: T,
    }

    // In the baseline, `mode` is optional and has two variants.
    let old = describe::<File<Option<TwoVariants>>>().unwrap();
    // A new type that rejects the sample file cannot be described. Its error then counts as the break.
    let breaks = |new: anyhow::Result<Facts>| match new {
        Ok(new) => old.breaks(&new),
        Err(error) => vec![error.to_string()],
    };

    // A new key must be optional.
    assert_breaks(&breaks(describe::<Extended<Option<u8>>>()), NO_BREAKS);
    assert_breaks(&breaks(describe::<Extended<u8>>()), "missing field `added`");
    // An existing key must keep its name, stay optional, and keep its variants.
    assert_breaks(&breaks(describe::<Renamed>()), "unknown field `mode`");
    assert_breaks(
        &breaks(describe::<File<TwoVariants>>()),
        "`mode is optional` is gone",
    );
    assert_breaks(
        &breaks(describe::<File<Option<OneVariant>>>()),
        "`mode = B` is gone",
    );
}
