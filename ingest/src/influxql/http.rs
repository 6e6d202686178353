//! The door for statements, InfluxDB 1's `/query`: reads them, sees whether their sender may ask that, and has them answered in order.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use cluster::{Access, Permission};
use http::{Method, StatusCode, header};
use model::schema::{DEFAULT_DATABASE, check_database_name};
use serde_json::{Value, json};

use super::answers::Answers;
use super::statement::{Show, Statement};
use crate::Ingest;
use crate::answer;
use crate::body::read_small;
use crate::databases::catalog_to_connect;
use crate::error::Error;
use crate::http::{access_of, id_of, json_answer, json_value, refusal, text_of};
use crate::request::{Dialect, check_encoding, is_default_policy};
use crate::request_id::RequestId;

pub(crate) async fn query(State(ingest): State<Arc<Ingest>>, request: Request) -> Response {
    let (access, id) = (access_of(&request), id_of(&ingest, &request));
    // The router takes one for a GET.
    let is_head = request.method() == Method::HEAD;
    let refuse = |error: &Error| refusal("a query", Dialect::InfluxV1, error, id);
    let (q, database) = match parameters(&ingest, request).await {
        Ok(parameters) => parameters,
        Err(error) => return refuse(&error),
    };
    if q.is_empty() {
        return bad_query("missing required parameter \"q\"", id);
    }
    let statements = match Statement::read(&q) {
        Ok(statements) => statements,
        Err(why) => return bad_query(&why, id),
    };
    if is_head && statements.iter().any(|statement| matches!(statement, Statement::CreateDatabase { .. })) {
        return bad_query("CREATE DATABASE changes something and HEAD does not: send it with POST", id);
    }
    for statement in &statements {
        if let Some((permission, database)) = statement.needs(&database)
            && let Err(forbidden) = access.check(permission, Some(database))
        {
            return refuse(&forbidden.into());
        }
    }
    let mut answers = Answers::new(ingest.ask_sql.get(), access.clone());
    let mut results = Vec::with_capacity(statements.len());
    for (number, statement) in statements.into_iter().enumerate() {
        let mut result = json!({"statement_id": number});
        match run(&ingest, statement, &database, &access, &mut answers).await {
            Ok(series) if series.is_empty() => {}
            Ok(series) => result["series"] = Value::Array(series),
            Err(Failed::Statement(why)) => result["error"] = Value::String(why),
            Err(Failed::Request(error)) => return refuse(&error),
        }
        results.push(result);
    }
    json_value(StatusCode::OK, &json!({"results": results}))
}

/// The statements, and the database of those that name none: from the URL, and from a form in the body, which has the last word.
async fn parameters(ingest: &Ingest, request: Request) -> Result<(String, String), Error> {
    let (head, mut body) = request.into_parts();
    let mut form = Bytes::new();
    if text_of(&head.headers, &header::CONTENT_TYPE).to_ascii_lowercase().starts_with("application/x-www-form-urlencoded") {
        form = read_small(&mut body, &ingest.admission).await?;
    }
    let (mut q, mut database) = (String::new(), DEFAULT_DATABASE.to_owned());
    for source in [head.uri.query().unwrap_or_default().as_bytes(), &form] {
        check_encoding(source)?;
        for (name, value) in form_urlencoded::parse(source).filter(|(_, value)| !value.is_empty()) {
            match &*name {
                "q" => q = value.into_owned(),
                "db" => database = value.into_owned(),
                _ => {}
            }
        }
    }
    Ok((q, database))
}

fn bad_query(why: &str, id: RequestId) -> Response {
    let mut response = json_answer(StatusCode::BAD_REQUEST, answer::whole_request(Dialect::InfluxV1, "invalid", why, id));
    answer::repeat_in_header(response.headers_mut(), Dialect::InfluxV1, why);
    response
}

/// Why a statement has no series.
enum Failed {
    /// It says something that cannot be; the others are still answered.
    Statement(String),
    /// The request as a whole must be sent again or is wrong.
    Request(Error),
}

async fn run(
    ingest: &Ingest,
    statement: Statement,
    database: &str,
    access: &Access,
    answers: &mut Answers<'_>,
) -> Result<Vec<Value>, Failed> {
    match statement {
        Statement::CreateDatabase { name, retention_ns, policy } => {
            have_database(ingest, &name, retention_ns).await?;
            // What is written with this policy goes to a database of its own.
            if let Some(policy) = policy.filter(|policy| !is_default_policy(policy)) {
                let name = format!("{name}/{policy}");
                // Whoever may not write there does not need it.
                if access.check(Permission::Write, Some(&name)).is_ok() {
                    have_database(ingest, &name, retention_ns).await?;
                }
            }
            Ok(Vec::new())
        }
        Statement::ShowDatabases => answers.databases(&*catalog_to_connect(ingest).await).map_err(Failed::Statement),
        Statement::Show { database: on, asked } => {
            let database = on.as_deref().unwrap_or(database);
            let catalog = match asked.what {
                Show::RetentionPolicies => catalog_to_connect(ingest).await,
                _ => {
                    // What another node has acknowledged may have brought a table that this one has not heard of yet.
                    ingest.cluster.refresh().await.map_err(|error| Failed::Request(error.into()))?;
                    ingest.cluster.catalog()
                }
            };
            answers.show(&catalog, database, &asked).await.map_err(Failed::Statement)
        }
    }
}

/// Creates a database, or finds it as it is asked for.
async fn have_database(ingest: &Ingest, name: &str, retention_ns: Option<i64>) -> Result<(), Failed> {
    check_database_name(name).map_err(|error| Failed::Statement(error.to_string()))?;
    let there = ingest.cluster.catalog().database(name).map(|database| database.retention_ns);
    match there {
        None => {
            ingest.cluster.create_database(name, None, retention_ns).await.map_err(|error| Failed::Request(error.into()))?;
            Ok(())
        }
        Some(there) if retention_ns.is_some() && retention_ns != there => {
            Err(Failed::Statement("retention policy conflicts with an existing policy".to_owned()))
        }
        Some(_) => Ok(()),
    }
}
