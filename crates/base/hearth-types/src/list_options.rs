//! The filters and the order that every list accepts.

use crate::selector::LabelSelector;

/// What a list request asks for, apart from its page. The default is every item, in the list's own order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// Selects items by their labels.
    pub label_selector: LabelSelector,
    /// Selects items by their fields, such as `state=running`.
    pub field_selector: LabelSelector,
    /// The field to sort by, as `FIELD` or `FIELD:desc`.
    pub sort: Option<String>,
}

impl ListOptions {
    /// The response header in which a server names the options that it has applied. Servers up to `42771329`
    /// ignore the options, and send no such header.
    pub const APPLIED_HEADER: &str = "hearth-list-options";

    /// Returns the query parameters of the options that are set.
    #[must_use]
    pub fn query_pairs(&self) -> Vec<(&'static str, String)> {
        let mut pairs = vec![
            ("label_selector", self.label_selector.to_string()),
            ("field_selector", self.field_selector.to_string()),
            ("sort", self.sort.clone().unwrap_or_default()),
        ];
        pairs.retain(|(_, value)| !value.is_empty());
        pairs
    }
}
