//! Parses and checks the query string of a list request.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{LabelSelector, ListOptions, SelectorError};
use serde_json::Value;
use url::form_urlencoded;

use super::order::{self, Order};
use super::plan::ListPlan;
use super::unknown;
use crate::extract::invalid_input;

#[derive(Debug, Default)]
pub(super) struct ListRequest {
    pub(super) options: ListOptions,
    pub(super) order: Option<Order>,
    /// As given. Only a request with options is paged here; the handler checks the limit of any other.
    limit: Option<String>,
    pub(super) page_token: Option<String>,
    /// The parameters that are the handler's business.
    pub(super) others: Vec<(String, String)>,
    /// The names among `others` that the operation does not know.
    pub(super) ignored: Vec<String>,
}

impl ListRequest {
    pub(super) fn parse(plan: &ListPlan, query: &str) -> Result<Self, ApiError> {
        let mut request = Self::default();
        let is_paged = !plan.token_fields.is_empty();
        for (name, value) in form_urlencoded::parse(query.as_bytes()).into_owned() {
            let is_known = plan.parameters.contains(&name);
            let options = &mut request.options;
            match name.as_str() {
                "label_selector" if plan.has_labels => {
                    add_conditions(&mut options.label_selector, &name, &value)?
                }
                "field_selector" if is_known => add_conditions(&mut options.field_selector, &name, &value)?,
                "sort" if is_known => set_once(&mut options.sort, &name, value)?,
                "limit" | "page_size" if is_paged => set_once(&mut request.limit, &name, value)?,
                "page_token" | "page" if is_paged => set_once(&mut request.page_token, &name, value)?,
                _ => {
                    if !is_known {
                        unknown::refuse_filter(plan, &name, &value)?;
                        request.ignored.push(name.clone());
                    }
                    request.others.push((name, value));
                }
            }
        }

        for requirement in request.options.field_selector.requirements() {
            plan.fields.check_requirement(requirement)?;
        }
        if let Some(sort) = &request.options.sort {
            request.order = Some(Order::parse(plan, sort)?);
        } else if request.page_token.as_deref().is_some_and(order::is_sorted_token) {
            return Err(order::foreign_token_error());
        }
        Ok(request)
    }

    pub(super) fn limit(&self, plan: &ListPlan) -> Result<Option<usize>, ApiError> {
        let parse = |text: &String| crate::paging::parse_limit("limit", text, plan.max_page_size as u32);
        let limit = self.limit.as_ref().map(parse).transpose()?;
        Ok(limit.map(|limit| limit as usize))
    }

    pub(super) fn selects(&self, plan: &ListPlan, item: &Value) -> bool {
        let mut label_conditions = self.options.label_selector.requirements().iter();
        let mut field_conditions = self.options.field_selector.requirements().iter();
        label_conditions.all(|condition| condition.matches(item["labels"][&condition.key].as_str()))
            && field_conditions.all(|condition| plan.fields.matches(item, condition))
    }
}

/// Adds the conditions in `text` to `selector`, so that all selectors of a repeated parameter must match.
fn add_conditions(selector: &mut LabelSelector, parameter: &str, text: &str) -> Result<(), ApiError> {
    let invalid = |error: SelectorError| {
        ApiError::new(
            ErrorKind::InvalidArgument,
            format!("invalid `{parameter}`: {error}"),
        )
    };
    let added: LabelSelector = text.parse().map_err(invalid)?;
    let all = selector.requirements().iter().chain(added.requirements());
    *selector = all.cloned().collect();
    Ok(())
}

fn set_once(slot: &mut Option<String>, parameter: &str, value: String) -> Result<(), ApiError> {
    if slot.replace(value).is_some() {
        let reason = format!("`{parameter}` or its alias is given twice");
        return Err(invalid_input("query string", &reason));
    }
    Ok(())
}
