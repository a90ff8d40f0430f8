//! Writes out a window that extends a named one, as in `OVER (w ORDER BY id)`. DataFusion would ignore the name.

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::common::{Result, plan_datafusion_err};
use datafusion::sql::sqlparser::ast::{
    Expr, Function, NamedWindowDefinition, NamedWindowExpr, Select, Statement, WindowSpec, WindowType,
    visit_expressions, visit_expressions_mut,
};

use super::names::folded;

/// The subqueries must be done already, because their names hide these.
pub(super) fn write_out(select: &mut Select) {
    let mut named = HashMap::new();
    for NamedWindowDefinition(name, window) in &mut select.named_window {
        if let NamedWindowExpr::WindowSpec(window) = window {
            extend(window, &named);
            named.insert(folded(name), window.clone());
        }
    }
    let _: ControlFlow<()> = visit_expressions_mut(&mut select.projection, |expr| {
        if let Expr::Function(Function { over: Some(WindowType::WindowSpec(window)), .. }) = expr {
            extend(window, &named);
        }
        ControlFlow::Continue(())
    });
}

pub(super) fn refuse_remaining(statement: &Statement) -> Result<()> {
    let found = visit_expressions(statement, |expr| match expr {
        Expr::Function(Function { over: Some(WindowType::WindowSpec(window)), .. })
            if let Some(name) = &window.window_name =>
        {
            ControlFlow::Break(plan_datafusion_err!("the window {name} is not known here: write out its definition"))
        }
        _ => ControlFlow::Continue(()),
    });
    found.break_value().map_or(Ok(()), Err)
}

fn extend(window: &mut WindowSpec, named: &HashMap<String, WindowSpec>) {
    let Some(base) = window.window_name.as_ref().and_then(|name| named.get(&folded(name))) else { return };
    window.window_name.clone_from(&base.window_name);
    window.partition_by.extend_from_slice(&base.partition_by);
    window.order_by.extend_from_slice(&base.order_by);
}
