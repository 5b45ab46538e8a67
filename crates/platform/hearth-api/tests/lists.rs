//! Tests of the filters and the order of lists, on a handler that only returns pages.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use chainfire_client::{Client, ClientConfig};
use hearth_api::{Api, Json, ListQuery, Pagination, RequestStore, TimeUnit, routes};
use hearth_service::tasks::Tasks;
use serde::Serialize;
use serde_json::Value;
use tower::ServiceExt;
use url::form_urlencoded::byte_serialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

type Things = Arc<Mutex<Vec<Thing>>>;

/// More than two of the largest pages.
const COUNT: u32 = 2500;

#[derive(Clone, Serialize, ToSchema)]
struct Thing {
    name: String,
    number: u32,
    state: ThingState,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    locked: bool,
    usage: Option<Usage>,
    made_s: u64,
    labels: std::collections::BTreeMap<String, String>,
}

#[derive(Clone, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ThingState {
    Running,
    Stopped,
}

#[derive(Clone, Serialize, ToSchema)]
struct Usage {
    load: f64,
}

#[derive(Serialize, ToSchema)]
struct ThingPage {
    things: Vec<Thing>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_page_token: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct Note {
    name: String,
}

fn thing(number: u32) -> Thing {
    let mut labels = vec![("env", ["test", "testing", "prod"][number as usize % 3])];
    if number % 1200 == 7 {
        labels.push(("rare", ""));
    }
    let labels = labels.into_iter();
    Thing {
        name: format!("t{number:04}"),
        number,
        state: [ThingState::Running, ThingState::Stopped][number as usize % 2].clone(),
        locked: number == 5,
        usage: number.is_multiple_of(2).then(|| Usage {
            load: f64::from(number % 14) / 4.0,
        }),
        made_s: number.into(),
        labels: labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
    }
}

fn page_of(things: &Things, page: &Pagination) -> Json<ThingPage> {
    let all = things.lock().unwrap().clone();
    let (things, next) = page.select(all, |thing| thing.name.clone());
    Json(ThingPage {
        things,
        next_page_token: next.map(|token| token.to_string()),
    })
}

/// Returns 100 things by default.
#[utoipa::path(get, path = "/v1/things", params(Pagination), responses((status = 200, body = ThingPage)))]
async fn list_things(State(things): State<Things>, query: ListQuery) -> Json<ThingPage> {
    page_of(&things, &query.page.default_limit(100))
}

/// Returns all things by default.
#[utoipa::path(get, path = "/v1/all", params(Pagination), responses((status = 200, body = ThingPage)))]
async fn list_all(State(things): State<Things>, query: ListQuery) -> Json<ThingPage> {
    page_of(&things, &query.page)
}

/// Has neither pages nor labels.
#[utoipa::path(get, path = "/v1/notes", responses((status = 200, body = Vec<Note>)))]
async fn list_notes() -> Json<Vec<Note>> {
    Json(
        ["b", "c", "a"]
            .map(|name| Note {
                name: name.to_owned(),
            })
            .into(),
    )
}

struct Service {
    things: Things,
    router: Router,
}

impl Service {
    fn start() -> Self {
        let things = Arc::new(Mutex::new((0..COUNT).map(thing).collect()));
        // No request of these tests reaches Chainfire.
        let config = ClientConfig::new([format!("127.0.0.1:{}", test_env::reserve_port().unwrap())]);
        let client = Client::connect(&config, None).unwrap();
        let requests = RequestStore::new(&client, "/unused/", &Tasks::new(), |_| Ok(String::new()));
        let routes = OpenApiRouter::new()
            .routes(routes!(list_things))
            .routes(routes!(list_all))
            .routes(routes!(list_notes));
        let api = Api::new("Test", "Things.", routes).timestamp("made_s", TimeUnit::Seconds, "made_at");
        Self {
            router: api.into_router(Arc::clone(&things), requests.without_audit(), Router::new()),
            things,
        }
    }

    /// Gets `/v1/TARGET`. The values in its query are not encoded yet.
    async fn get(&self, target: &str) -> (u16, HeaderMap, Value) {
        let (path, query) = target.split_once('?').unwrap();
        let encode = |pair: &str| {
            let (name, value) = pair.split_once('=').unwrap();
            let encode = |text: &str| byte_serialize(text.as_bytes()).collect::<String>();
            format!("{}={}", encode(name), encode(value))
        };
        let query = query.split('&').map(encode).collect::<Vec<_>>().join("&");
        let request = Request::get(format!("/v1/{path}?{query}")).body(Body::empty());
        let (head, body) = self
            .router
            .clone()
            .oneshot(request.unwrap())
            .await
            .unwrap()
            .into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        (
            head.status.as_u16(),
            head.headers,
            serde_json::from_slice(&body).unwrap(),
        )
    }

    /// Returns the numbers on one page, and the target of the next page.
    async fn page(&self, target: &str) -> (Vec<u32>, Option<String>) {
        let (status, _, body) = self.get(target).await;
        assert_eq!(status, 200, "{target}: {body}");
        let things = body["things"].as_array().unwrap().iter();
        let numbers = things.map(|thing| thing["number"].as_u64().unwrap() as u32);
        let first_target = target.split("&page_token").next().unwrap();
        let token = body["next_page_token"].as_str();
        (
            numbers.collect(),
            token.map(|token| format!("{first_target}&page_token={token}")),
        )
    }

    async fn pages(&self, target: &str) -> Vec<Vec<u32>> {
        let mut pages = Vec::new();
        let mut next = Some(target.to_owned());
        while let Some(target) = next {
            let (numbers, after) = self.page(&target).await;
            pages.push(numbers);
            next = after;
        }
        pages
    }
}

#[tokio::test]
async fn selectors_fill_every_page_and_return_each_match_once() {
    let service = Service::start();
    type Predicate = fn(&u32) -> bool;
    let cases: [(&str, usize, Predicate); 7] = [
        ("label_selector=env=test", 300, |number| number % 3 == 0),
        ("label_selector=rare", 2, |number| number % 1200 == 7),
        (
            "label_selector=env!=test&label_selector=env!=prod",
            1000,
            |number| number % 3 == 1,
        ),
        (
            "label_selector=env=prod&field_selector=state=running",
            150,
            |number| number % 6 == 2,
        ),
        ("field_selector=usage.load in (1,0.5)", 1000, |number| {
            [2, 4].contains(&(number % 14))
        }),
        ("field_selector=locked=false,number in (4,5,6)", 5, |number| {
            [4, 6].contains(number)
        }),
        ("field_selector=!usage.load,name=t0009", 5, |number| *number == 9),
    ];
    for (query, limit, is_match) in cases {
        let expected: Vec<u32> = (0..COUNT).filter(is_match).collect();
        let pages = service.pages(&format!("things?{query}&limit={limit}")).await;
        assert_eq!(pages, expected.chunks(limit).collect::<Vec<_>>(), "{query}");
    }
}

#[tokio::test]
async fn a_list_that_returns_everything_by_default_does_so_with_options_too() {
    let service = Service::start();
    let sizes = async |target| {
        service
            .pages(target)
            .await
            .iter()
            .map(Vec::len)
            .collect::<Vec<_>>()
    };
    assert_eq!(sizes("all?field_selector=state=running").await, [1250]);
    assert_eq!(sizes("all?sort=number:desc").await, [2500]);
    assert_eq!(sizes("things?field_selector=state=running").await, [1000, 250]);

    let (_, headers, notes) = service.get("notes?sort=name&field_selector=name!=b").await;
    assert_eq!(notes, serde_json::json!([{"name": "a"}, {"name": "c"}]));
    assert_eq!(headers["hearth-list-options"], "field_selector, sort");
}

#[tokio::test]
async fn sorted_pages_continue_among_equal_items_and_after_a_deletion() {
    let service = Service::start();
    // Odd things have no load, and come last in both directions.
    for (direction, sign) in [("asc", 1), ("desc", -1)] {
        let mut expected: Vec<u32> = (0..COUNT).filter(|number| number % 3 == 0).collect();
        expected.sort_by_key(|number| match number % 2 {
            0 => sign * i64::from(number % 14),
            _ => i64::MAX,
        });
        let target = format!("things?label_selector=env=test&sort=usage.load:{direction}&limit=300");
        assert_eq!(
            service.pages(&target).await,
            expected.chunks(300).collect::<Vec<_>>()
        );
    }

    let (first, next) = service.page("things?sort=made_at:desc&limit=2").await;
    assert_eq!(first, [2499, 2498]);
    service.things.lock().unwrap().truncate(2498);
    let next = next.unwrap();
    assert_eq!(service.page(&next).await.0, [2497, 2496]);
    for other_order in ["sort=made_at&", "sort=number:desc&", ""] {
        let (status, ..) = service
            .get(&next.replace("sort=made_at:desc&", other_order))
            .await;
        assert_eq!(status, 400, "{other_order}");
    }
}

#[tokio::test]
async fn a_misspelt_filter_is_refused_with_what_to_write() {
    let service = Service::start();
    for (target, advice) in [
        ("things?labelSelector=env=prod", "`label_selector=KEY=VALUE`"),
        ("things?lable_selecter=env", "`label_selector=KEY=VALUE`"),
        ("things?label=env", "`label_selector=KEY=VALUE`"),
        ("things?labels[env]=prod", "`label_selector=KEY=VALUE`"),
        ("things?selector=env", "`label_selector=KEY=VALUE`"),
        ("things?x=env=prod", "`label_selector=KEY=VALUE`"),
        (
            "things?fieldSelector=state=running",
            "`field_selector=FIELD=VALUE`",
        ),
        ("things?filter=running", "`field_selector=FIELD=VALUE`"),
        ("things?q=web", "`field_selector=FIELD=VALUE`"),
        ("things?state=running", "`field_selector=state=running`"),
        ("things?lable=env", "`label_selector=KEY=VALUE`"),
        ("things?lables=env", "`label_selector=KEY=VALUE`"),
        ("things?sate=running", "`field_selector=FIELD=VALUE`"),
        ("things?names=web", "`field_selector=FIELD=VALUE`"),
        ("things?name_prefix=web", "`field_selector=FIELD=VALUE`"),
        ("things?label_selector=env!=prod%20tier!=db", "commas"),
        ("things?order_by=name", "`sort=FIELD`"),
        ("things?limt=5", "`limit`"),
        ("things?label_selector=", "omit the selector"),
        ("things?label_selector=env!=", "needs a value"),
        ("things?field_selector=stat=running", "made_at, made_s, name"),
        ("things?field_selector=state!=runing", "one of running, stopped"),
        ("things?field_selector=locked!=yes", "true or false"),
        ("things?field_selector=number!=x", "a number"),
        ("things?sort=load", "usage.load"),
        ("things?sort=name:down", "`sort=name:desc`"),
        ("things?sort=name&sort=number", "twice"),
        ("things?sort=name&limit=0", "1 to 1000"),
        ("notes?label_selector=env", "no labels"),
    ] {
        let (status, _, body) = service.get(target).await;
        assert_eq!(status, 400, "{target}");
        assert!(body.to_string().contains(advice), "{target}: {body}");
    }
}

#[tokio::test]
async fn a_stray_parameter_gets_the_list_and_a_warning() {
    let service = Service::start();
    let (status, headers, body) = service.get("things?_=123&nonce=YQ==&page_size=1").await;
    assert_eq!(status, 200);
    assert_eq!(body["things"].as_array().unwrap().len(), 1);
    assert_eq!(
        headers["warning"],
        "299 - \"unknown query parameters were ignored: _, nonce\""
    );
    assert!(!headers.contains_key("hearth-list-options"));

    let (_, headers, _) = service.get("things?limit=1").await;
    assert!(!headers.contains_key("warning"));
}
