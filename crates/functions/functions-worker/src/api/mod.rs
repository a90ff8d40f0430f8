//! The handlers of the REST API. `routes` has checked the right of the route before one runs.

pub(crate) mod control;
pub(crate) mod data;
pub(crate) mod definitions;
mod topics;
pub(crate) mod workers;

use std::sync::Arc;

use function_model::proto::FunctionMetaData;

use crate::logs::{Change, Function};
use crate::member::Member;
use crate::refusal::Refusal;
use crate::routes::Call;

impl Call {
    /// Returns the function that the path names.
    async fn function(&self) -> Result<(Arc<Member>, Arc<Function>), Refusal> {
        let name = self.function_name()?;
        let found = self.worker.current().await?.and_then(|member| {
            let function = member.logs.tables.borrow().functions.get(&name).cloned();
            Some((member.clone(), function.filter(|function| function.details.is_function())?))
        });
        found.ok_or_else(|| Refusal::not_found(format!("Function {} doesn't exist", name.name())))
    }
}

impl Function {
    /// Returns the next version of this function, changed by `edit`.
    fn next_version(&self, edit: impl FnOnce(&mut FunctionMetaData)) -> Change {
        let mut stored = FunctionMetaData { version: self.stored.version + 1, ..self.stored.clone() };
        edit(&mut stored);
        Change {
            function: Function { name: self.name.clone(), details: self.details.clone(), stored },
            is_deletion: false,
        }
    }
}
