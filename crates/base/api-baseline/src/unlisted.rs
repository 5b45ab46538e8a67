//! Describes interfaces that have no schema, by parsing the sources: the CLI's own JSON output, routes and
//! JSON outside OpenAPI, and hypervisor settings.
//!
//! The Rust names of these types are private and may change, so compare the results with
//! [`Facts::breaks_ignoring_names`].

use std::path::Path;

use anyhow::Result;
use syn::visit::{self, Visit};
use syn::{Attribute, Expr, ExprMethodCall, ItemEnum, ItemMod, ItemStruct, Macro};

use crate::Facts;
use crate::syntax::{attribute_arguments, is_test, parse, tokens_to_string};

/// The name of each baseline file, with the sources that it describes.
pub const AREAS: [(&str, &[&str]); 5] = [
    (
        "cli-json",
        &[
            "bin/hearth/src",
            "crates/base/hearth-node/src/cluster_file.rs",
            "crates/plasmavmc/plasmavmc-client/src/startup.rs",
        ],
    ),
    (
        "powerdns",
        &[
            "crates/flashdns/flashdns-server/src/api",
            "crates/flashdns/flashdns-nameserver/src/listener/doh.rs",
        ],
    ),
    (
        "health",
        &[
            "crates/base/hearth-service/src/health.rs",
            "crates/flaredb/flaredb-pd/src/http.rs",
        ],
    ),
    (
        "etcd-http",
        &[
            "crates/chainfire/chainfire-server/src/probes.rs",
            "crates/chainfire/chainfire-member/src/gateway",
        ],
    ),
    (
        "hosts",
        &[
            "crates/kindling/kindling-server/src/metal/netboot.rs",
            "crates/plasmavmc/plasmavmc-agent/src/net/identity.rs",
            "crates/plasmavmc/plasmavmc-hypervisor/src/boot.rs",
            "crates/plasmavmc/plasmavmc-hypervisor/src/firecracker/mod.rs",
        ],
    ),
];

/// Describes the serde types, `json!` objects and `.route` calls in these files and directories below `root`.
///
/// # Errors
/// Fails if a source file cannot be read or parsed.
pub fn describe(root: &Path, sources: &[&str]) -> Result<Facts> {
    let mut scanner = Scanner::default();
    for source in sources {
        for file in crate::files(&root.join(source), "rs")? {
            scanner.file = file.strip_prefix(root)?.display().to_string();
            scanner.json_count = 0;
            scanner.visit_file(&parse(&file)?);
        }
    }
    Ok(scanner.facts)
}

#[derive(Default)]
struct Scanner {
    facts: Facts,
    file: String,
    /// Number of `json!` calls seen so far in the current file.
    json_count: usize,
}

fn is_serde(attributes: &[Attribute]) -> bool {
    attribute_arguments(attributes, "derive")
        .iter()
        .any(|name| name == "Serialize" || name == "Deserialize")
}

/// Returns the value of `#[serde(KEY = "VALUE")]`.
pub(crate) fn serde_option(attributes: &[Attribute], key: &str) -> Option<String> {
    let value = |option: &String| {
        Some(
            option
                .strip_prefix(key)?
                .strip_prefix(" = ")?
                .trim_matches('"')
                .to_owned(),
        )
    };
    attribute_arguments(attributes, "serde").iter().find_map(value)
}

impl Scanner {
    /// Records a field or variant of `owner` under its serialized name. `container` holds the attributes of the
    /// type, and `attributes` those of the member.
    fn record_member(
        &mut self,
        owner: &syn::Ident,
        container: &[Attribute],
        name: String,
        attributes: &[Attribute],
    ) {
        if attribute_arguments(attributes, "serde")
            .iter()
            .any(|option| option == "skip" || option == "skip_serializing")
        {
            return;
        }
        // `rename_all` is recorded rather than applied, which is enough to notice a change.
        let styled_name = serde_option(container, "rename_all").map(|style| format!("{name} in {style}"));
        let name = serde_option(attributes, "rename").or(styled_name).unwrap_or(name);
        self.facts.add(&format!("{} {owner}", self.file), name);
    }
}

impl Visit<'_> for Scanner {
    fn visit_item_mod(&mut self, module: &ItemMod) {
        if !is_test(&module.attrs) {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_struct(&mut self, item: &ItemStruct) {
        if !is_serde(&item.attrs) {
            return;
        }
        for field in &item.fields {
            if let Some(name) = &field.ident {
                self.record_member(&item.ident, &item.attrs, name.to_string(), &field.attrs);
            }
        }
    }

    fn visit_item_enum(&mut self, item: &ItemEnum) {
        if !is_serde(&item.attrs) {
            return;
        }
        for variant in &item.variants {
            self.record_member(
                &item.ident,
                &item.attrs,
                variant.ident.to_string(),
                &variant.attrs,
            );
        }
    }

    fn visit_macro(&mut self, call: &Macro) {
        if call.path.segments.last().is_none_or(|name| name.ident != "json") {
            return;
        }
        self.json_count += 1;
        let item = format!("{} json! {}", self.file, self.json_count);
        // Take every quoted string that is directly followed by a colon as an object key.
        let body = call.tokens.to_string().replace("\" :", "\":");
        let mut pieces = body.split("\":").collect::<Vec<_>>();
        // Every piece but the last ends with a key.
        pieces.pop();
        for key in pieces.iter().filter_map(|before| before.rsplit('"').next()) {
            self.facts.add(&item, key);
        }
    }

    fn visit_expr_method_call(&mut self, call: &ExprMethodCall) {
        if call.method == "route"
            && let Some(Expr::Lit(path)) = call.args.get(0)
            && let Some(handler) = call.args.get(1)
        {
            for method in http_methods(handler) {
                let route = format!(
                    "{} {}",
                    method.to_uppercase(),
                    tokens_to_string(path).trim_matches('"')
                );
                // The comparison ignores item names, so the route must also be a fact.
                self.facts.add(&route, route.clone());
            }
        }
        visit::visit_expr_method_call(self, call);
    }
}

/// Returns the HTTP methods of a route's handler, such as `get` and `post` for `get(a).post(b)`.
fn http_methods(handler: &Expr) -> Vec<String> {
    match handler {
        Expr::Call(call) => vec![tokens_to_string(&call.func)],
        Expr::MethodCall(call) => [http_methods(&call.receiver), vec![call.method.to_string()]].concat(),
        _ => vec![],
    }
}
