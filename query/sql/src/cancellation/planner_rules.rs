//! Wrappers that check for cancellation before each analyzer or optimizer rule.
//!
//! Planning a long statement can take seconds without yielding. With these checks it stops within
//! one rule of its deadline.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{AnalyzerRule, OptimizerConfig, OptimizerRule};
use datafusion::physical_optimizer::{PhysicalOptimizerContext, PhysicalOptimizerRule};
use datafusion::physical_plan::ExecutionPlan;

use crate::runtime::cancel::check_current;

type AnalyzerRuleRef = Arc<dyn AnalyzerRule + Send + Sync>;
type OptimizerRuleRef = Arc<dyn OptimizerRule + Send + Sync>;
type PhysicalRuleRef = Arc<dyn PhysicalOptimizerRule + Send + Sync>;

/// Wraps the analyzer rules.
pub fn analyzer_rules(rules: Vec<AnalyzerRuleRef>) -> Vec<AnalyzerRuleRef> {
    rules
        .into_iter()
        .map(|rule| Arc::new(CancellableRule(rule)) as AnalyzerRuleRef)
        .collect()
}

/// Wraps the logical optimizer rules.
pub fn optimizer_rules(rules: Vec<OptimizerRuleRef>) -> Vec<OptimizerRuleRef> {
    rules
        .into_iter()
        .map(|rule| Arc::new(CancellableRule(rule)) as OptimizerRuleRef)
        .collect()
}

/// Wraps the physical optimizer rules.
pub fn physical_rules(rules: Vec<PhysicalRuleRef>) -> Vec<PhysicalRuleRef> {
    rules
        .into_iter()
        .map(|rule| Arc::new(CancellableRule(rule)) as PhysicalRuleRef)
        .collect()
}

#[derive(Debug)]
struct CancellableRule<R>(R);

impl AnalyzerRule for CancellableRule<AnalyzerRuleRef> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn analyze(&self, plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
        check_current()?;
        self.0.analyze(plan, config)
    }
}

impl OptimizerRule for CancellableRule<OptimizerRuleRef> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        self.0.apply_order()
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        check_current()?;
        self.0.rewrite(plan, config)
    }
}

impl PhysicalOptimizerRule for CancellableRule<PhysicalRuleRef> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn schema_check(&self) -> bool {
        self.0.schema_check()
    }

    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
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
