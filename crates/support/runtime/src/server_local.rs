//! Values of which each server has one. They cannot be statics, because embedded and simulated servers share a process.

use std::any::Any;
use std::cell::RefCell;
use std::sync::Arc;

use parking_lot::Mutex;

thread_local! {
    static OF_THREAD: RefCell<ServerLocals> = RefCell::default();
}

/// Returns the calling server's value of a type, which is created by the first call.
pub fn server_local<T: Any + Default + Send + Sync>() -> Arc<T> {
    let server = ServerLocals::current();
    let mut values = server.0.lock();
    values.iter().find_map(|value| Arc::clone(value).downcast().ok()).unwrap_or_else(|| {
        let value = Arc::new(T::default());
        values.push(value.clone());
        value
    })
}

/// The values of one server. Each thread gets them from the one that starts it.
#[derive(Clone, Default)]
pub(crate) struct ServerLocals(Arc<Mutex<Vec<Arc<dyn Any + Send + Sync>>>>);

impl ServerLocals {
    pub(crate) fn current() -> ServerLocals {
        return_if_simulated!(world => Self::of_simulated(world.running()));
        OF_THREAD.with_borrow(ServerLocals::clone)
    }

    #[cfg(simulation)]
    fn of_simulated(process: crate::simulation::Process) -> ServerLocals {
        thread_local! {
            static ALL: RefCell<Vec<(crate::simulation::Process, ServerLocals)>> = RefCell::default();
        }
        ALL.with_borrow_mut(|all| {
            all.iter().find(|(owner, _)| *owner == process).map(|(_, values)| values.clone()).unwrap_or_else(|| {
                let values = ServerLocals::default();
                all.push((process, values.clone()));
                values
            })
        })
    }

    /// Makes the calling thread a part of the server that has these values.
    pub(crate) fn adopt_thread(self) {
        OF_THREAD.set(self);
    }
}
