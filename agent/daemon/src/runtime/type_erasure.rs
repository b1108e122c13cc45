//! Passes results through channels and tasks whose code does not depend on the result's type.
//!
//! A generic channel or task is compiled again for each of its hundreds of callers (ADR 64).

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use weft_api::control::Answer;

/// A result of any type.
pub(crate) type AnyValue = Box<dyn Any + Send>;

/// A future that restores the type of an [`AnyValue`].
#[must_use = "a future does nothing unless it is awaited"]
pub(crate) struct Typed<'a, T> {
    future: BoxFuture<'a, Answer<AnyValue>>,
    output: PhantomData<fn() -> T>,
}

impl<'a, T> Typed<'a, T> {
    /// Wraps a future whose value must have the type `T`.
    pub(crate) const fn new(future: BoxFuture<'a, Answer<AnyValue>>) -> Self {
        Self { future, output: PhantomData }
    }
}

impl<T: 'static> Future for Typed<'_, T> {
    type Output = Answer<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Answer<T>> {
        match self.get_mut().future.as_mut().poll(context) {
            Poll::Ready(Ok(value)) => match value.downcast() {
                Ok(value) => Poll::Ready(Ok(*value)),
                Err(_) => unreachable!("the value has the type that the caller boxed"),
            },
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => Poll::Pending,
        }
    }
}

/// Runs futures concurrently, and returns their results in order. Unlike the library's function,
/// it compiles one task queue for all callers.
pub(crate) fn join_all<F>(
    futures: impl IntoIterator<Item = F>,
) -> impl Future<Output = Vec<F::Output>>
where
    F: Future<Output: Send> + Send,
{
    let futures = Vec::from_iter(futures);
    async move {
        let mut results = Vec::new();
        results.resize_with(futures.len(), || None);
        let mut boxed = Vec::<BoxFuture<'_, ()>>::new();
        for (future, result) in futures.into_iter().zip(&mut results) {
            boxed.push(Box::pin(async move { *result = Some(future.await) }));
        }
        futures_util::future::join_all(boxed).await;
        results.into_iter().flatten().collect()
    }
}
