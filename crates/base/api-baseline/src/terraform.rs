//! Describes the Terraform provider's resources, data sources and attributes, from the output of `tofu
//! providers schema -json`.

use serde_json::Value;

use crate::Facts;

/// Describes every provider in the output of `tofu providers schema -json`.
#[must_use]
pub fn describe(schemas: &Value) -> Facts {
    let mut facts = Facts::default();
    for (_, provider) in entries(&schemas["provider_schemas"]) {
        describe_block(&mut facts, "provider", &provider["provider"]["block"]);
        for (kind, key) in [("resource", "resource_schemas"), ("data", "data_source_schemas")] {
            for (name, schema) in entries(&provider[key]) {
                describe_block(&mut facts, &format!("{kind} {name}"), &schema["block"]);
            }
        }
    }
    facts
}

fn describe_block(facts: &mut Facts, item: &str, schema: &Value) {
    facts.add_item(item);
    for (name, attribute) in entries(&schema["attributes"]) {
        if let Some(nested) = attribute.get("nested_type") {
            facts.add(item, format!("{name}: {} of objects", nested["nesting_mode"]));
            describe_block(facts, &format!("{item}.{name}"), nested);
        } else {
            facts.add(item, format!("{name}: {}", attribute["type"]));
        }
        if attribute["required"] == true {
            facts.require(item, std::slice::from_ref(name));
        }
        if attribute["required"] == true || attribute["optional"] == true {
            facts.add(item, format!("{name} can be set"));
        }
    }
    for (name, nested) in entries(&schema["block_types"]) {
        facts.add(item, format!("{name}: {} of blocks", nested["nesting_mode"]));
        describe_block(facts, &format!("{item}.{name}"), &nested["block"]);
    }
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
