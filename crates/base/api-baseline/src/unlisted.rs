//! Describes interfaces that have no schema, by parsing the sources: the CLI's own JSON output, routes and
//! JSON outside OpenAPI, and hypervisor settings.
//!
//! The results are [`Facts`]: for each type, `json!` call or route, the names that users rely on. The Rust
//! names of the types are private and may change, so compare the results with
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
    /// Number of `json!` calls seen so far in the current file. A call has no name, so its number names it.
    json_count: usize,
}

fn is_serde(attributes: &[Attribute]) -> bool {
    attribute_arguments(attributes, "derive")
        .iter()
        .any(|name| name == "Serialize" || name == "Deserialize")
}

/// Returns the value of `#[serde(KEY = "VALUE")]`.
pub(crate) fn serde_option(attributes: &[Attribute], key: &str) -> Option<String> {
    let prefix = format!("{key} = ");
    let options = attribute_arguments(attributes, "serde");
    let quoted_value = options.iter().find_map(|option| option.strip_prefix(&prefix))?;
    Some(quoted_value.trim_matches('"').to_owned())
}

impl Scanner {
    /// Records a field or variant of the type `owner` under its serialized name.
    fn record_member(
        &mut self,
        owner: &syn::Ident,
        owner_attributes: &[Attribute],
        rust_name: String,
        member_attributes: &[Attribute],
    ) {
        let is_skipped = attribute_arguments(member_attributes, "serde")
            .iter()
            .any(|option| option == "skip" || option == "skip_serializing");
        if is_skipped {
            return;
        }
        let name = if let Some(renamed) = serde_option(member_attributes, "rename") {
            renamed
        } else if let Some(style) = serde_option(owner_attributes, "rename_all") {
            // The style is recorded rather than applied, which is enough to notice a change.
            format!("{rust_name} in {style}")
        } else {
            rust_name
        };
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
        // An object key is a quoted string that is followed by a colon. Splitting the text at each `":`
        // therefore leaves a key at the end of every piece but the last, after the key's opening quote.
        let body = call.tokens.to_string().replace("\" :", "\":");
        let mut pieces = body.split("\":").collect::<Vec<_>>();
        pieces.pop();
        for key in pieces.iter().filter_map(|piece| piece.rsplit('"').next()) {
            self.facts.add(&item, key);
        }
    }

    /// Records calls of the form `router.route("/path", get(a).post(b))`.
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
                // The comparison looks only at facts and ignores the names of items. The route is therefore
                // both the item and its only fact.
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
