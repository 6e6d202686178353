//! `pg_stat_activity` and `pg_cancel_backend`, which are `system.queries` and `KILL QUERY` under
//! PostgreSQL's names and need the same permissions.

use std::collections::HashMap;
use std::sync::Arc;

use cluster::Permission;
use datafusion::arrow::array::{AsArray, BooleanArray};
use datafusion::arrow::datatypes::{DataType, Int64Type};
use datafusion::common::{Result, internal_err};
use datafusion::logical_expr::async_udf::{AsyncScalarUDF, AsyncScalarUDFImpl};
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use futures::future::BoxFuture;

use super::rows::Rows;
use super::server::database_oid;
use super::{OWNER_OID, PgCatalog};
use crate::catalog::postgres::OWNER;
use crate::error::Error;
use crate::rpc::client;
use crate::runtime::registry::QueryInfo;

/// Lists the running queries that the client may see.
async fn running_queries(catalog: &PgCatalog) -> Vec<QueryInfo> {
    let nodes = catalog
        .native
        .system_tables
        .queries(&catalog.query_ctx)
        .await;
    let queries = nodes.into_iter().flat_map(|(_, queries)| queries);
    queries.filter(|query| query.state == "running").collect()
}

pub(super) async fn pg_stat_activity(catalog: &PgCatalog) -> Result<Rows> {
    let query_ctx = &catalog.query_ctx;
    query_ctx
        .access
        .check(Permission::Read, Some(&query_ctx.database))
        .map_err(|e| Error::from(e).into_datafusion())?;

    let queries = running_queries(catalog).await;
    let all = || queries.iter();
    let databases = all().map(|query| query_ctx.catalog.database(&query.database));
    let started = || all().map(|query| query.started.0);
    Ok(Rows::default()
        .integers("datid", databases.map(|d| d.map(|d| database_oid(d))))
        .strings("datname", all().map(|query| &query.database))
        .integers("pid", all().map(|query| i64::from(query.process_id)))
        .strings("application_name", all().map(|query| &query.application))
        .integers("xact_start", started())
        .integers("query_start", started())
        .integers("state_change", started())
        .integers("query_id", all().map(|query| query.id.cast_signed()))
        .strings("query", all().map(|query| &query.sql))
        .constant("usesysid", OWNER_OID)
        .constant("usename", OWNER)
        .constant("state", "active")
        .constant("backend_type", "client backend"))
}

pub(super) fn cancel_function(catalog: &PgCatalog) -> ScalarUDF {
    let function = CancelBackend {
        catalog: catalog.clone(),
        signature: Signature::exact(vec![DataType::Int64], Volatility::Volatile),
    };
    AsyncScalarUDF::new(Arc::new(function)).into_scalar_udf()
}

/// Kills the queries with a process id, and returns whether there were any.
#[derive(Debug, PartialEq, Eq, Hash)]
struct CancelBackend {
    catalog: PgCatalog,
    signature: Signature,
}

impl CancelBackend {
    async fn cancel(&self, arguments: ScalarFunctionArgs) -> crate::Result<ColumnarValue> {
        let query_ctx = &self.catalog.query_ctx;
        query_ctx.access.check(Permission::Admin, None)?;

        let mut query_ids: HashMap<i64, Vec<u64>> = HashMap::new();
        for query in running_queries(&self.catalog).await {
            let ids = query_ids.entry(query.process_id.into()).or_default();
            ids.push(query.id);
        }

        let process_ids = arguments.args[0].to_array(arguments.number_rows)?;
        let mut results = Vec::new();
        for process_id in process_ids.as_primitive::<Int64Type>() {
            let ids = process_id.and_then(|process_id| query_ids.get_mut(&process_id));
            results.push(process_id.map(|_| ids.is_some()));
            for id in ids.map(std::mem::take).unwrap_or_default() {
                self.kill(id).await?;
            }
        }
        Ok(ColumnarValue::Array(Arc::new(BooleanArray::from(results))))
    }

    /// Kills a query, unless it has ended meanwhile.
    async fn kill(&self, id: u64) -> crate::Result<()> {
        let system_tables = &self.catalog.native.system_tables;
        if system_tables.registry.kill(id).is_ok() {
            return Ok(());
        }
        match client::kill_query(&system_tables.cluster, id).await {
            Err(Error::QueryNotFound { .. }) => Ok(()),
            result => result,
        }
    }
}

impl ScalarUDFImpl for CancelBackend {
    fn name(&self) -> &str {
        "pg_cancel_backend"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Boolean)
    }

    fn invoke_with_args(&self, _: ScalarFunctionArgs) -> Result<ColumnarValue> {
        internal_err!("pg_cancel_backend is asynchronous")
    }
}

impl AsyncScalarUDFImpl for CancelBackend {
    fn invoke_async_with_args<'a, 'f>(
        &'a self,
        arguments: ScalarFunctionArgs,
    ) -> BoxFuture<'f, Result<ColumnarValue>>
    where
        'a: 'f,
        Self: 'f,
    {
        Box::pin(async move { self.cancel(arguments).await.map_err(Error::into_datafusion) })
    }
}
