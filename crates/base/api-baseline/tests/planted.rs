//! Tests that each compatibility check detects breaking changes. Every test modifies a small interface, one
//! change at a time, and expects the check to name the break. A check describes an interface as [`Facts`],
//! which are one-line statements such as `--size VALUE`, and reports those that are gone.

use std::fs;
use std::path::Path;

use api_baseline::{Facts, command_line, config, grpc, openapi, rust_api, terraform, unlisted};
use clap::{Arg, ArgAction, Command};
use serde_json::{Value, json};

use self::Expected::{Break, Compatible};

/// What a check must report about a change.
#[derive(Clone, Copy, Debug)]
enum Expected {
    /// No break at all.
    Compatible,
    /// A break whose message contains this text.
    Break(&'static str),
}

#[track_caller]
fn assert_breaks(breaks: &[String], expected: Expected) {
    let is_as_expected = match expected {
        Compatible => breaks.is_empty(),
        Break(text) => breaks.iter().any(|message| message.contains(text)),
    };
    assert!(is_as_expected, "expected {expected:?}, got {breaks:?}");
}

/// Writes `source` to `file` in a temporary directory, and takes its description as the baseline. Then, for
/// each edit `(from, to, expected)`, replaces `from` with `to` in the original source and checks the breaks.
fn check_edits(
    file: &str,
    source: &str,
    describe: impl Fn(&Path) -> Facts,
    compare: fn(&Facts, &Facts) -> Vec<String>,
    edits: &[(&str, &str, Expected)],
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
        assert_breaks(&compare(&old, &describe(dir.path())), *expected);
    }
}

#[test]
fn command_line_breaks_are_found() {
    // The baseline is the program `p` with the command `create NAME [--size VALUE] [--kind a|b]...`. Each
    // case is a changed `create` command. In a message, `#1` and `#2` are the first and second positional
    // argument.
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
        (create().arg(new_arg()), Compatible),
        (create().name("make").alias("create"), Compatible),
        (with_size_arg(|arg| arg.long("bytes").alias("size")), Compatible),
        (create().mut_arg("name", |arg| arg.required(false)), Compatible),
        (create().name("make"), Break("`p create` is gone")),
        (create().alias(None), Break("`p new` is gone")),
        (
            with_size_arg(|arg| arg.long("bytes")),
            Break("`--size VALUE` is gone"),
        ),
        (with_size_arg(|arg| arg.short(None)), Break("`-s VALUE` is gone")),
        (
            with_size_arg(|arg| arg.env(None)),
            Break("$PLANTED_SIZE` is gone"),
        ),
        (
            with_size_arg(|arg| arg.action(ArgAction::SetTrue)),
            Break("`--size VALUE` is gone"),
        ),
        (
            create().mut_arg("name", |arg| arg.long("name")),
            Break("`#1 VALUE` is gone"),
        ),
        (
            create().mut_arg("kind", |arg| arg.value_parser(["a"])),
            Break("`--kind = b` is gone"),
        ),
        (
            create().mut_arg("kind", |arg| arg.action(ArgAction::Set)),
            Break("`--kind repeats` is gone"),
        ),
        (
            create().arg(new_arg().required(true)),
            Break("`--zone` is now required"),
        ),
        (
            create().arg(new_arg().required_unless_present("size")),
            Break("`--zone` is now required"),
        ),
        (
            create().arg(Arg::new("second").required(true)),
            Break("`#2` is now required"),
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
            Compatible,
        ),
        (
            format!("{schemas}/Vm/properties"),
            "zone",
            Edit::Set(json!({"type": "string"})),
            Compatible,
        ),
        (
            vms.to_owned(),
            "post",
            Edit::Remove,
            Break("POST /v1/projects/{project}/vms is gone"),
        ),
        (
            format!("{vms}/get"),
            "parameters",
            Edit::Remove,
            Break("parameter \"project\" is gone"),
        ),
        (
            format!("{vms}/get"),
            "parameters",
            Edit::Append(parameter(true)),
            Break("\"zone\" is now required"),
        ),
        (
            format!("{schemas}/Vm/properties"),
            "address",
            Edit::Remove,
            Break(".address is gone"),
        ),
        (
            format!("{schemas}/Vm"),
            "required",
            Edit::Remove,
            Break(".name may now be missing"),
        ),
        (
            format!("{schemas}/Vm/properties"),
            "name",
            Edit::Set(json!({"type": "integer"})),
            Break(".name changed its type"),
        ),
        (
            format!("{schemas}/VmCreate/properties"),
            "user_data",
            Edit::Remove,
            Break("request .user_data is gone"),
        ),
        (
            format!("{schemas}/VmCreate"),
            "required",
            Edit::Append(json!("user_data")),
            Break(".user_data is now required"),
        ),
        (
            schemas.to_owned(),
            "VmState",
            Edit::Set(json!({"type": "string", "enum": ["running"]})),
            Break("value \"stopped\" is gone"),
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
        ("required", "optional", Compatible),
        ("optional", "required", Break("`cpus` is now required")),
        ("optional", "computed", Break("`cpus can be set` is gone")),
        ("number", "string", Break(r#"`cpus: "number"` is gone"#)),
        ("vm", "instance", Break("`resource vm` is gone")),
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
        ("a = 1;", "a = 1; bool b = 2;", Compatible),
        ("rpc Get", "rpc Read", Break("`Get(M) -> M` is gone")),
        (
            "returns (M)",
            "returns (stream M)",
            Break("`Get(M) -> M` is gone"),
        ),
        ("string a = 1;", "", Break("`string a = 1` is gone")),
        ("a = 1", "a = 2", Break("`string a = 1` is gone")),
        ("Y = 1;", "", Break("`Y = 1` is gone")),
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
        ("n: u8", "count: u8", Compatible),
        (
            "pub fn f() {}",
            "mod m { pub fn f() {} } pub use m::f;",
            Compatible,
        ),
        ("pub fn f() {}", "mod m { pub fn f() {} }", Break("`f` is gone")),
        ("n: u8", "n: u8, m: u8", Break("`fn get(&Self, u8)` is gone")),
        ("pub a: u8", "pub a: u8, pub b: u8", Break("`b` is now required")),
        ("pub a: u8", "pub a: u8, b: u8", Break("`struct literal` is gone")),
        (", Y", "", Break("`c E::Y` is gone")),
    ];
    // The crate is named `c`, and the messages use that name.
    let describe = |dir: &Path| rust_api::describe(dir, &["c"]).unwrap();
    check_edits("c/src/lib.rs", source, describe, Facts::breaks, &edits);
}

/// The source of a client crate `c` in a release.
const RELEASED_CLIENT: &str = "
    pub struct Hello { pub a: u8 }
    pub enum Fate { Running }
    pub struct Name(pub u8);
    pub fn send(hello: &Hello) -> Fate {}";

/// The same crate after three renames, each with a correct alias: `Hello` to `Request`, `Fate` to `Status`,
/// and `Name` to `Label`. `Lookalike` is an unrelated type with the same fields as `Request`.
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
    assert_breaks(&released.breaks(&describe(RENAMED_CLIENT)), Compatible);

    // Each case replaces one text in `RENAMED_CLIENT`, and thereby spoils an alias.
    for (from, to, expected) in [
        // The alias is removed, or is not exported.
        (
            "#[deprecated] pub type Hello = crate::Request;",
            "",
            Break("`c Hello` is gone"),
        ),
        (
            "#[deprecated] pub use Status as Fate;",
            "",
            Break("`enum Fate` is gone"),
        ),
        ("pub use deprecated::Hello;", "", Break("mod c: `Hello` is gone")),
        // The alias points to another type, or its target has changed.
        (
            "crate::Request",
            "crate::Lookalike",
            Break("`fn send(&Hello) -> Fate` is gone"),
        ),
        (
            "Status as Fate",
            "Lookalike as Fate",
            Break("`enum Fate` is gone"),
        ),
        (
            "Request { pub a: u8 }",
            "Request { pub a: u16 }",
            Break("`a: u8` is gone"),
        ),
        // A type alias would break `use Fate::*` and `Name(1)`.
        (
            "use Status as Fate",
            "type Fate = Status",
            Break("`enum Fate` is gone"),
        ),
        (
            "use Label as Name",
            "type Name = Label",
            Break("`struct Name` is gone"),
        ),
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
        ("Row", "Line", Compatible),
        (
            "size: u8",
            r#"#[serde(rename = "size")] bytes: u8, more: u8"#,
            Compatible,
        ),
        ("size: u8", "bytes: u8", Break("`size` is gone")),
        ("size: u8", "#[serde(skip)] size: u8", Break("`size` is gone")),
        (r#", "at": 2"#, "", Break("`at` is gone")),
        (".post(b)", "", Break("`POST /a` is gone")),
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
        let sample: toml::Table = "mode = 'A'".parse()?;
        config::describe_file("f", &sample, &parser, &mut facts)?;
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
    struct WithMode<T> {
        mode: T,
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct ModeRenamedToKind {
        kind: Option<TwoVariants>,
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct WithAddedKey<T> {
        mode: Option<TwoVariants>,
        added: T,
    }

    // In the baseline, `mode` is optional and has two variants.
    let old = describe::<WithMode<Option<TwoVariants>>>().unwrap();
    // A new type that rejects the sample file cannot be described. Its error then counts as the break.
    let breaks = |new: anyhow::Result<Facts>| match new {
        Ok(new) => old.breaks(&new),
        Err(error) => vec![error.to_string()],
    };

    // A new key must be optional.
    assert_breaks(&breaks(describe::<WithAddedKey<Option<u8>>>()), Compatible);
    assert_breaks(
        &breaks(describe::<WithAddedKey<u8>>()),
        Break("missing field `added`"),
    );
    // An existing key must keep its name, stay optional, and keep its variants.
    assert_breaks(
        &breaks(describe::<ModeRenamedToKind>()),
        Break("unknown field `mode`"),
    );
    assert_breaks(
        &breaks(describe::<WithMode<TwoVariants>>()),
        Break("`mode is optional` is gone"),
    );
    assert_breaks(
        &breaks(describe::<WithMode<Option<OneVariant>>>()),
        Break("`mode = B` is gone"),
    );
}
