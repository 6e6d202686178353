//! Rules that ask whether the query may go on before they look at its plan.
//!
//! A long statement is planned for seconds, without yielding. So it ends within one rule of its deadline.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{AnalyzerRule, OptimizerConfig, OptimizerRule};
use datafusion::physical_optimizer::{PhysicalOptimizerContext, PhysicalOptimizerRule};
use datafusion::physical_plan::ExecutionPlan;

use super::check_current;

type Analyzer = Arc<dyn AnalyzerRule + Send + Sync>;
type Optimizer = Arc<dyn OptimizerRule + Send + Sync>;
type Physical = Arc<dyn PhysicalOptimizerRule + Send + Sync>;

/// Those that agree on types.
pub(crate) fn analyzer_rules(rules: Vec<Analyzer>) -> Vec<Analyzer> {
    rules.into_iter().map(|rule| Arc::new(Asking(rule)) as Analyzer).collect()
}

/// Those that make a plan better.
pub(crate) fn optimizer_rules(rules: Vec<Optimizer>) -> Vec<Optimizer> {
    rules.into_iter().map(|rule| Arc::new(Asking(rule)) as Optimizer).collect()
}

/// Those for its steps.
pub(crate) fn physical_rules(rules: Vec<Physical>) -> Vec<Physical> {
    rules.into_iter().map(|rule| Arc::new(Asking(rule)) as Physical).collect()
}

#[derive(Debug)]
struct Asking<R>(R);

impl AnalyzerRule for Asking<Analyzer> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn analyze(&self, plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
        check_current()?;
        self.0.analyze(plan, config)
    }
}

impl OptimizerRule for Asking<Optimizer> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        self.0.apply_order()
    }

    fn rewrite(&self, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        check_current()?;
        self.0.rewrite(plan, config)
    }
}

impl PhysicalOptimizerRule for Asking<Physical> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn schema_check(&self) -> bool {
        self.0.schema_check()
    }

    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        self.0.optimize(plan, config)
    }

    fn optimize_with_context(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        context: &dyn PhysicalOptimizerContext,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        check_current()?;
        self.0.optimize_with_context(plan, context)
    }
}
