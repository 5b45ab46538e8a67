//! Paging: `limit` and `page_token` in the query, `next_page_token` in the response.

use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{MAX_PAGE_SIZE, PageToken};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use url::form_urlencoded;
use utoipa::IntoParams;

use crate::extract::{Query, invalid_input};

/// The requested page. Add this type to the operation's `params` to document it.
#[derive(Clone, Debug, Default, PartialEq, Eq, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Pagination {
    /// Maximum number of items to return.
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// The `next_page_token` of the previous page.
    #[param(value_type = Option<String>)]
    pub page_token: Option<PageToken>,
}

/// Documents `page_size` for the operations that were released with it.
#[derive(Debug, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PageSizeAlias {
    /// Alias of `limit`.
    #[param(minimum = 1, maximum = 1000)]
    pub page_size: Option<u32>,
}

/// Documents `page` for the operations that were released with it.
#[derive(Debug, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PageAlias {
    /// Alias of `page_token`.
    pub page: Option<String>,
}

impl Pagination {
    /// Sets the limit to use if the request has none. Do not call this for a list that was released without
    /// paging, because its old clients expect all items.
    #[must_use]
    pub fn default_limit(mut self, limit: u32) -> Self {
        self.limit.get_or_insert(limit);
        self
    }

    /// Returns the position after which the page starts.
    #[must_use]
    pub fn after(&self) -> Option<&str> {
        self.page_token.as_ref().map(PageToken::position)
    }

    /// Sorts `items` by their unique `key`. Returns the requested page, and the token of the next page if
    /// there is one.
    pub fn select<T>(&self, mut items: Vec<T>, key: impl Fn(&T) -> String) -> (Vec<T>, Option<PageToken>) {
        items.sort_by_cached_key(&key);
        if let Some(after) = self.after() {
            items.retain(|item| key(item).as_str() > after);
        }
        let limit = self.limit.map_or(usize::MAX, |limit| limit as usize);
        if items.len() <= limit {
            return (items, None);
        }
        items.truncate(limit);
        let next = items.last().and_then(|last| PageToken::after(&key(last)).ok());
        (items, next)
    }

    /// Parses the paging parameters of a query string, and returns the remaining parameters as a URI.
    fn split(query: &str) -> Result<(Self, Uri), ApiError> {
        let mut page = Self::default();
        // axum parses a query only as part of a URI, so the other parameters are appended to `/?`.
        let mut rest = form_urlencoded::Serializer::for_suffix("/?".to_owned(), "/?".len());
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let is_duplicate = match &*name {
                "limit" | "page_size" => {
                    let earlier_limit = page.limit.replace(parse_limit(&name, &value, MAX_PAGE_SIZE)?);
                    earlier_limit.is_some()
                }
                "page_token" | "page" => {
                    let token = value.parse::<PageToken>();
                    let token = token
                        .map_err(|error| ApiError::new(ErrorKind::InvalidArgument, error.to_string()))?;
                    let earlier_token = page.page_token.replace(token);
                    earlier_token.is_some()
                }
                _ => {
                    rest.append_pair(&name, &value);
                    false
                }
            };
            if is_duplicate {
                return Err(invalid_input(
                    "query string",
                    &format!("`{name}` or its alias is given twice"),
                ));
            }
        }
        let rest = rest
            .finish()
            .parse::<Uri>()
            .map_err(|error| invalid_input("query string", &error.to_string()))?;
        Ok((page, rest))
    }
}

pub(crate) fn parse_limit(name: &str, value: &str, maximum: u32) -> Result<u32, ApiError> {
    let limit = value.parse().ok().filter(|limit| (1..=maximum).contains(limit));
    limit.ok_or_else(|| {
        ApiError::new(
            ErrorKind::InvalidArgument,
            format!("invalid `{name}`: `{value:.40}`"),
        )
        .hint(format!("ask for 1 to {maximum} items"))
    })
}

/// The filter type for a list that cannot be filtered.
#[derive(Debug, Deserialize)]
pub struct NoFilter {}

/// Extracts the query of a list request: the paging parameters, and all other parameters as `F`.
#[derive(Debug)]
pub struct ListQuery<F = NoFilter> {
    pub page: Pagination,
    pub filter: F,
}

impl<S: Send + Sync, F: DeserializeOwned> FromRequestParts<S> for ListQuery<F> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let (page, rest) = Pagination::split(parts.uri.query().unwrap_or_default())?;
        Ok(Self {
            page,
            filter: Query::parse(&rest)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_cover_every_item_once_in_order() {
        let mut page = Pagination::default().default_limit(2);
        let mut pages = Vec::new();
        loop {
            let (items, next) = page.select(vec!["b", "e", "a", "d", "c"], |item| (*item).to_owned());
            pages.push(items.concat());
            page.page_token = next;
            if page.page_token.is_none() {
                break;
            }
        }
        assert_eq!(pages, ["ab", "cd", "e"]);
    }

    #[test]
    fn aliases_are_equivalent_and_other_parameters_are_preserved() {
        // A token is its position in hexadecimal, so `61` is `a`.
        let (page, rest) = Pagination::split("limit=2&name=a%26b&page_token=61").unwrap();
        assert_eq!(page.limit, Some(2));
        assert_eq!(page.after(), Some("a"));
        assert_eq!(rest.query(), Some("name=a%26b"));
        assert_eq!(Pagination::split("page_size=2&page=61").unwrap().0, page);
        for bad in [
            "limit=0",
            "limit=1001",
            "limit=x",
            "page=zz",
            "limit=1&page_size=2",
        ] {
            assert_eq!(
                Pagination::split(bad).unwrap_err().kind,
                ErrorKind::InvalidArgument,
                "{bad}"
            );
        }
    }
}
