//! The order of a sorted list, and its page tokens.
//!
//! A token holds the rank of the last item returned, not an offset. Items that are added or removed between
//! two pages therefore make no other item appear twice or go missing.

use std::cmp::Ordering;
use std::net::Ipv4Addr;

use aws_lc_rs::digest::{SHA256, digest};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PageToken;
use serde_json::Value;

use super::plan::ListPlan;

/// Begins the position in the token of a sorted list. No position of a handler begins like this.
const TOKEN_MARK: &str = "sorted\n";
/// Texts are compared by this many bytes, so that a rank fits into a token.
const MAX_COMPARED_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct Order {
    field: String,
    is_descending: bool,
}

/// The place of an item in a sorted list.
#[derive(Debug)]
pub(super) struct Rank {
    value: SortValue,
    /// Identifies the item, and breaks ties.
    key: String,
}

#[derive(Debug)]
enum SortValue {
    Number(f64),
    Text(String),
    Missing,
}

pub(super) fn is_sorted_token(token: &str) -> bool {
    let token = token.parse::<PageToken>();
    token.is_ok_and(|token| token.position().starts_with(TOKEN_MARK))
}

pub(super) fn foreign_token_error() -> ApiError {
    ApiError::new(
        ErrorKind::InvalidArgument,
        "the page token belongs to a list in another order",
    )
    .hint("send the same `sort` for every page, or request the first page without a token")
}

impl Order {
    /// Parses the value of `sort`.
    pub(super) fn parse(plan: &ListPlan, text: &str) -> Result<Self, ApiError> {
        let (field, direction) = text.split_once(':').unwrap_or((text, "asc"));
        plan.fields.check_name("sort", field)?;
        if !matches!(direction, "asc" | "desc") {
            let message = format!("invalid `sort`: `{direction:.40}` is not a direction");
            let hint = format!("write `sort={field}` or `sort={field}:desc`");
            return Err(ApiError::new(ErrorKind::InvalidArgument, message).hint(hint));
        }
        Ok(Self {
            field: field.to_owned(),
            is_descending: direction == "desc",
        })
    }

    pub(super) fn rank(&self, plan: &ListPlan, item: &Value) -> Rank {
        let value = match plan.fields.value(item, &self.field) {
            Value::Number(number) => number.as_f64().map_or(SortValue::Missing, SortValue::Number),
            Value::Bool(flag) => SortValue::Number(u8::from(*flag).into()),
            Value::String(text) => match text.parse::<Ipv4Addr>() {
                Ok(address) => SortValue::Number(address.to_bits().into()),
                Err(_) => SortValue::Text(text[..text.floor_char_boundary(MAX_COMPARED_BYTES)].to_owned()),
            },
            _ => SortValue::Missing,
        };
        let mut key: String = plan.key.iter().map(|field| item[field].to_string()).collect();
        if key.len() > MAX_COMPARED_BYTES {
            key = hex::encode(digest(&SHA256, key.as_bytes()));
        }
        Rank { value, key }
    }

    pub(super) fn compare(&self, left: &Rank, right: &Rank) -> Ordering {
        let directed = |ascending: Ordering| {
            if self.is_descending {
                ascending.reverse()
            } else {
                ascending
            }
        };
        let by_value = match (&left.value, &right.value) {
            (SortValue::Missing, SortValue::Missing) => Ordering::Equal,
            (SortValue::Missing, _) => Ordering::Greater,
            (_, SortValue::Missing) => Ordering::Less,
            (SortValue::Number(left), SortValue::Number(right)) => directed(left.total_cmp(right)),
            (SortValue::Text(left), SortValue::Text(right)) => directed(left.cmp(right)),
            (SortValue::Number(_), SortValue::Text(_)) => directed(Ordering::Less),
            (SortValue::Text(_), SortValue::Number(_)) => directed(Ordering::Greater),
        };
        by_value.then_with(|| left.key.cmp(&right.key))
    }

    fn token_prefix(&self) -> String {
        format!("{TOKEN_MARK}{}\n{}\n", self.field, self.is_descending)
    }

    /// Returns the token of the page that follows `last`.
    pub(super) fn token_after(&self, last: &Rank) -> Result<PageToken, ApiError> {
        let value = match &last.value {
            SortValue::Number(number) => format!("n{number}"),
            SortValue::Text(text) => format!("t{text}"),
            SortValue::Missing => "-".to_owned(),
        };
        // The key is JSON text, which has no line break.
        let position = format!("{}{}\n{value}", self.token_prefix(), last.key);
        PageToken::after(&position).map_err(|error| ApiError::internal("making a page token", error))
    }

    /// Inverts [`Self::token_after`]. Returns `None` for any other token.
    pub(super) fn rank_in(&self, token: &str) -> Option<Rank> {
        let token: PageToken = token.parse().ok()?;
        let position = token.position().strip_prefix(&self.token_prefix())?;
        let (key, value) = position.split_once('\n')?;
        let value = match value.split_at_checked(1)? {
            ("n", number) => SortValue::Number(number.parse().ok()?),
            ("t", text) => SortValue::Text(text.to_owned()),
            ("-", "") => SortValue::Missing,
            _ => return None,
        };
        Some(Rank {
            value,
            key: key.to_owned(),
        })
    }
}
