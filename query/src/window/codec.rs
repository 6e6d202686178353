//! Serialization of a window by device, which runs on the nodes that have the devices.
//!
//! DataFusion's form of a call has only the function's name, so `sql::window` adds its `FILTER`,
//! `DISTINCT` and `IGNORE NULLS`. The receiver plans nothing, and so needs no requirements.

use std::sync::Arc;

use datafusion::common::{Result, internal_datafusion_err, not_impl_err};
use datafusion::execution::TaskContext;
use datafusion::logical_expr::{WindowFrame, WindowFunctionDefinition, WindowUDF};
use datafusion::physical_expr::window::{StandardWindowExpr, WindowExpr};
use datafusion::physical_plan::windows::{WindowUDFExpr, create_window_expr};
use datafusion_proto::physical_plan::from_proto::{
    parse_physical_exprs, parse_physical_sort_exprs,
};
use datafusion_proto::physical_plan::to_proto::serialize_physical_window_expr;
use datafusion_proto::physical_plan::{
    PhysicalExtensionCodec, PhysicalPlanDecodeContext, PhysicalProtoConverterExtension,
};
use datafusion_proto::protobuf::PhysicalWindowExprNode;
use datafusion_proto::protobuf::physical_window_expr_node::WindowFunction;
use prost::Message;
use sql::window::{decode_call, encode_call};

use super::{Plan, WindowDistribution, WindowExec};

/// Protobuf form of a window. The `fun_definition` of each function is one byte: its options.
#[derive(Clone, PartialEq, Message)]
struct WindowProto {
    #[prost(message, repeated, tag = "1")]
    functions: Vec<PhysicalWindowExprNode>,
}

/// Returns the function that a window expression calls.
pub(crate) fn called_function(call: &Arc<dyn WindowExpr>) -> Option<&Arc<WindowUDF>> {
    let call = call.as_any().downcast_ref::<StandardWindowExpr>()?;
    let call = call.get_standard_func_expr().as_any();
    call.downcast_ref().map(WindowUDFExpr::fun)
}

/// Serializes `window` without its input. The result is not empty.
pub(crate) fn encode(
    window: &WindowExec,
    codec: &dyn PhysicalExtensionCodec,
    converter: &dyn PhysicalProtoConverterExtension,
) -> Result<Vec<u8>> {
    let mut functions = Vec::new();
    for call in &window.functions {
        let Some(options) = called_function(call).and_then(|function| encode_call(function)) else {
            return not_impl_err!("{} cannot be sent to another node", call.name());
        };
        functions.push(PhysicalWindowExprNode {
            fun_definition: Some(vec![options]),
            ..serialize_physical_window_expr(call, codec, converter)?
        });
    }
    Ok(WindowProto { functions }.encode_to_vec())
}

/// Deserializes a window. `context` provides the functions that it calls.
pub(crate) fn decode(
    bytes: &[u8],
    input: &Plan,
    context: &TaskContext,
    codec: &dyn PhysicalExtensionCodec,
    converter: &dyn PhysicalProtoConverterExtension,
) -> Result<WindowExec> {
    let invalid = || internal_datafusion_err!("failed to decode a window in a peer's plan");
    let proto = WindowProto::decode(bytes).map_err(|_| invalid())?;
    let schema = input.schema();
    let decoding = PhysicalPlanDecodeContext::new(context, codec);

    let mut functions = Vec::new();
    for call in proto.functions {
        let (Some(WindowFunction::UserDefinedWindowFunction(name)), Some(&[options]), Some(frame)) = (
            call.window_function,
            call.fun_definition.as_deref(),
            call.window_frame,
        ) else {
            return Err(invalid());
        };
        functions.push(create_window_expr(
            &WindowFunctionDefinition::WindowUDF(decode_call(&name, options, context)?),
            call.name,
            &parse_physical_exprs(&call.args, &decoding, &schema, converter)?,
            &parse_physical_exprs(&call.partition_by, &decoding, &schema, converter)?,
            &parse_physical_sort_exprs(&call.order_by, &decoding, &schema, converter)?,
            Arc::new(WindowFrame::try_from(frame).map_err(|_| invalid())?),
            schema.clone(),
            false,
            false,
            None,
        )?);
    }
    if functions.is_empty() {
        return Err(invalid());
    }
    WindowExec::try_new(
        input.clone(),
        functions,
        Vec::new(),
        WindowDistribution::ByDevice,
    )
}
