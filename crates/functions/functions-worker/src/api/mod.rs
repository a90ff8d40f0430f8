//! The handlers of the REST API. `routes` has checked the right of the route before one runs.

pub(crate) mod connectors;
pub(crate) mod control;
pub(crate) mod data;
pub(crate) mod definitions;
pub(crate) mod topics;
pub(crate) mod workers;

use std::sync::Arc;

use function_model::Kind;
use function_model::proto::FunctionMetaData;

use crate::logs::{Change, Function};
use crate::member::Member;
use crate::refusal::Refusal;
use crate::routes::Call;

impl Call {
    /// Returns the function, source or sink that the path names.
    async fn function(&self) -> Result<(Arc<Member>, Arc<Function>), Refusal> {
        self.find(|kind| kind == self.kind).await
    }

    /// The paths of functions also serve the code and the state of connectors, to callers with both rights.
    async fn function_or_connector(&self) -> Result<Arc<Function>, Refusal> {
        let (_, found) = self.find(|_| true).await?;
        self.require_management(found.details.kind()).await?;
        Ok(found)
    }

    /// Returns the membership, with current tables for the namespace of the path.
    async fn member(&self) -> Result<Option<&Arc<Member>>, Refusal> {
        let Some(member) = self.worker.current().await? else { return Ok(None) };
        member.await_deletion(&self.function_name()?).await?;
        Ok(Some(member))
    }

    async fn find(&self, is_wanted: impl Fn(Kind) -> bool) -> Result<(Arc<Member>, Arc<Function>), Refusal> {
        let name = self.function_name()?;
        let found = self.member().await?.and_then(|member| {
            let function = member.logs.tables.borrow().functions.get(&name).cloned();
            Some((member.clone(), function.filter(|function| is_wanted(function.details.kind()))?))
        });
        found.ok_or_else(|| Refusal::not_found(format!("{} {} doesn't exist", self.kind, name.name())))
    }
}

impl Function {
    /// Returns the next version of this function, changed by `edit`.
    pub(crate) fn next_version(&self, edit: impl FnOnce(&mut FunctionMetaData)) -> Change {
        let mut stored = FunctionMetaData { version: self.stored.version + 1, ..self.stored.clone() };
        edit(&mut stored);
        Change {
            function: Function {
                name: self.name.clone(),
                details: self.details.clone(),
                stored,
                unknown: self.unknown.clone(),
            },
            is_deletion: false,
        }
    }
}
