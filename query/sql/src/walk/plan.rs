//! Traversals of plans and expressions.

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::logical_expr::{Expr, LogicalPlan};

/// The traversals of [`TreeNode`], for logical and physical plans and expressions.
pub trait WalkTree: TreeNode {
    /// Visits all nodes, each before its children.
    fn apply_dyn<'n>(
        &'n self,
        mut f: impl FnMut(&'n Self) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.apply(&mut f as &mut dyn FnMut(&'n Self) -> _)
    }

    /// Returns whether `f` holds for any node.
    fn exists_dyn(&self, mut f: impl FnMut(&Self) -> Result<bool>) -> Result<bool> {
        self.exists(&mut f as &mut dyn FnMut(&Self) -> _)
    }

    /// Rewrites all nodes, each before its children.
    fn transform_down_dyn(
        self,
        mut f: impl FnMut(Self) -> Result<Transformed<Self>>,
    ) -> Result<Transformed<Self>> {
        self.transform_down(&mut f as &mut dyn FnMut(Self) -> _)
    }

    /// Rewrites all nodes, each after its children.
    fn transform_up_dyn(
        self,
        mut f: impl FnMut(Self) -> Result<Transformed<Self>>,
    ) -> Result<Transformed<Self>> {
        self.transform_up(&mut f as &mut dyn FnMut(Self) -> _)
    }

    /// Rewrites the direct children.
    fn map_children_dyn(
        self,
        mut f: impl FnMut(Self) -> Result<Transformed<Self>>,
    ) -> Result<Transformed<Self>> {
        self.map_children(&mut f as &mut dyn FnMut(Self) -> _)
    }

    /// Rewrites all nodes, with `down` before their children and with `up` after them.
    fn transform_down_up_dyn(
        self,
        mut down: impl FnMut(Self) -> Result<Transformed<Self>>,
        mut up: impl FnMut(Self) -> Result<Transformed<Self>>,
    ) -> Result<Transformed<Self>> {
        self.transform_down_up(
            &mut down as &mut dyn FnMut(Self) -> _,
            &mut up as &mut dyn FnMut(Self) -> _,
        )
    }
}

impl<T: TreeNode> WalkTree for T {}

/// The traversals of a [`LogicalPlan`] that reach its expressions and subqueries.
pub trait WalkPlan {
    /// Visits the root of each expression of this node.
    fn apply_expressions_dyn(
        &self,
        f: impl FnMut(&Expr) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion>;

    /// Rewrites the root of each expression of this node.
    fn map_expressions_dyn(
        self,
        f: impl FnMut(Expr) -> Result<Transformed<Expr>>,
    ) -> Result<Transformed<LogicalPlan>>;

    /// Visits the subqueries in the expressions of this node.
    fn apply_subqueries_dyn(
        &self,
        f: impl FnMut(&LogicalPlan) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion>;

    /// Rewrites the subqueries in the expressions of this node.
    fn map_subqueries_dyn(
        self,
        f: impl FnMut(LogicalPlan) -> Result<Transformed<LogicalPlan>>,
    ) -> Result<Transformed<LogicalPlan>>;

    /// Visits all nodes, including those of subqueries, each before its children.
    fn apply_with_subqueries_dyn(
        &self,
        f: impl FnMut(&LogicalPlan) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion>;

    /// Rewrites all nodes, including those of subqueries, each before its children.
    fn transform_down_with_subqueries_dyn(
        self,
        f: impl FnMut(LogicalPlan) -> Result<Transformed<LogicalPlan>>,
    ) -> Result<Transformed<LogicalPlan>>;

    /// Rewrites all nodes, including those of subqueries, each after its children.
    fn transform_up_with_subqueries_dyn(
        self,
        f: impl FnMut(LogicalPlan) -> Result<Transformed<LogicalPlan>>,
    ) -> Result<Transformed<LogicalPlan>>;
}

impl WalkPlan for LogicalPlan {
    fn apply_expressions_dyn(
        &self,
        mut f: impl FnMut(&Expr) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.apply_expressions(&mut f as &mut dyn FnMut(&Expr) -> _)
    }

    fn map_expressions_dyn(
        self,
        mut f: impl FnMut(Expr) -> Result<Transformed<Expr>>,
    ) -> Result<Transformed<LogicalPlan>> {
        self.map_expressions(&mut f as &mut dyn FnMut(Expr) -> _)
    }

    fn apply_subqueries_dyn(
        &self,
        mut f: impl FnMut(&LogicalPlan) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.apply_subqueries(&mut f as &mut dyn FnMut(&LogicalPlan) -> _)
    }

    fn map_subqueries_dyn(
        self,
        mut f: impl FnMut(LogicalPlan) -> Result<Transformed<LogicalPlan>>,
    ) -> Result<Transformed<LogicalPlan>> {
        self.map_subqueries(&mut f as &mut dyn FnMut(LogicalPlan) -> _)
    }

    fn apply_with_subqueries_dyn(
        &self,
        mut f: impl FnMut(&LogicalPlan) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.apply_with_subqueries(&mut f as &mut dyn FnMut(&LogicalPlan) -> _)
    }

    fn transform_down_with_subqueries_dyn(
        self,
        mut f: impl FnMut(LogicalPlan) -> Result<Transformed<LogicalPlan>>,
    ) -> Result<Transformed<LogicalPlan>> {
        self.transform_down_with_subqueries(&mut f as &mut dyn FnMut(LogicalPlan) -> _)
    }

    fn transform_up_with_subqueries_dyn(
        self,
        mut f: impl FnMut(LogicalPlan) -> Result<Transformed<LogicalPlan>>,
    ) -> Result<Transformed<LogicalPlan>> {
        self.transform_up_with_subqueries(&mut f as &mut dyn FnMut(LogicalPlan) -> _)
    }
}
