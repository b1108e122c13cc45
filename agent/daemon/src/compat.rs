//! Released items that the daemon no longer uses itself.

use std::sync::Arc;

use crate::api::Components;
use crate::controller::Controller;
use crate::diagnostics::Diagnostics;

/// The control API of a controller that runs without an [`App`](crate::app::App).
#[derive(Debug, Clone)]
pub struct Api(pub Arc<Controller>);

impl Components for Api {
    fn controller(&self) -> &Arc<Controller> {
        &self.0
    }

    /// Only an `App` runs the tasks that give diagnostics a state worth keeping between calls.
    fn diagnostics(&self) -> Arc<Diagnostics> {
        Arc::new(Diagnostics::new(self.0.clone()))
    }
}
