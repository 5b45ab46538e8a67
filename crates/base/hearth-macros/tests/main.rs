//! Tests that a `#[boxed]` function behaves like an `async fn`.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

struct Counter(usize);

impl Counter {
    #[hearth_macros::boxed]
    async fn add(&mut self, text: &str, _guard: Arc<()>) -> Result<usize, std::num::ParseIntError> {
        self.0 += text.parse::<usize>()?;
        Ok(self.0)
    }
}

#[test]
fn the_future_is_lazy_and_owns_unused_arguments() {
    let mut counter = Counter(1);
    let guard = Arc::new(());
    drop(counter.add("10", guard.clone()));
    let mut future = counter.add("2", guard.clone());
    assert_eq!(Arc::strong_count(&guard), 2);
    let result = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert_eq!(result, Poll::Ready(Ok(3)));
    assert_eq!(Arc::strong_count(&guard), 1);
}
