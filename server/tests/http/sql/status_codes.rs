//! The HTTP status of each query error.

use axum::body::Body;
use http::{Request, StatusCode};
use query::QueryOptions;
use test_support::TestNode;
use tower::ServiceExt;

#[tokio::test(flavor = "multi_thread")]
async fn each_error_maps_to_its_http_status() {
    let node = TestNode::start_with(|o: &mut QueryOptions| o.memory_bytes = 4 << 20).await;
    node.write("phone,device_id=p1 v=1 1000").await;
    let router = crate::sql_router(node.engine.clone());
    let slow = "SELECT count(*) FROM generate_series(1, 1000000000000) WHERE value < 0";
    let memory_hog = "SELECT a.value, array_agg(b.value) FROM generate_series(1, 3000) a, generate_series(1, \
         3000) b GROUP BY a.value";
    let encode = |sql: &str| form_urlencoded::byte_serialize(sql.as_bytes()).collect::<String>();

    for (method, uri, body, status) in [
        ("POST", "/sql".to_owned(), "SELECT 1", StatusCode::OK),
        ("POST", "/sql".to_owned(), "SELECT", StatusCode::BAD_REQUEST),
        ("POST", "/sql".to_owned(), "", StatusCode::BAD_REQUEST),
        ("GET", "/sql".to_owned(), "", StatusCode::BAD_REQUEST),
        (
            "POST",
            "/sql".to_owned(),
            "COPY phone TO '/tmp/x'",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT 1/0",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT CAST('x' AS INT)",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT regexp_replace(device_id, '(', '') FROM phone",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT v FROM phone WHERE device_id ~ '('",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT v FROM phone WHERE device_id ~ '(a{1000}){1000}'",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT v BETWEEN true AND 3 FROM phone",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT max(time AT TIME ZONE 'Europe/Berln') FROM phone",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT v FROM phone WHERE time AT TIME ZONE 'Europe/Berln' > '2020-01-01'",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT to_timestamp_millis(99999999999999999)",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql?format=xml".to_owned(),
            "SELECT 1",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql?timeout=soon".to_owned(),
            "SELECT 1",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql?db=nowhere".to_owned(),
            "SELECT 1",
            StatusCode::NOT_FOUND,
        ),
        (
            "POST",
            "/sql?db=system".to_owned(),
            "SELECT node_id FROM nodes",
            StatusCode::OK,
        ),
        (
            "POST",
            "/sql?db=information_schema".to_owned(),
            "SELECT table_name FROM tables",
            StatusCode::OK,
        ),
        (
            "POST",
            "/sql?db=system".to_owned(),
            "FLUSH",
            StatusCode::NOT_FOUND,
        ),
        (
            "POST",
            "/sql?db=nowhere".to_owned(),
            "FLUSH",
            StatusCode::NOT_FOUND,
        ),
        (
            "POST",
            "/sql?db=nowhere".to_owned(),
            "COMPACT",
            StatusCode::NOT_FOUND,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "DROP DATABASE nowhere",
            StatusCode::NOT_FOUND,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "KILL QUERY 4711",
            StatusCode::NOT_FOUND,
        ),
        (
            "GET",
            format!("/sql?q={}", encode("FLUSH")),
            "",
            StatusCode::METHOD_NOT_ALLOWED,
        ),
        (
            "GET",
            format!("/sql?q={}", encode("SELECT 1")),
            "",
            StatusCode::OK,
        ),
        (
            "PUT",
            "/sql".to_owned(),
            "SELECT 1",
            StatusCode::METHOD_NOT_ALLOWED,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "DELETE FROM phone WHERE device_id = 'x' LIMIT 1",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT rate(v) FROM phone",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT time_bucket_gapfill('1m', time), locf(avg(v)) FROM phone GROUP BY 1",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT no_function_at_all(v) FROM phone",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "SELECT * FROM system.ledger",
            StatusCode::NOT_IMPLEMENTED,
        ),
        (
            "POST",
            "/sql".to_owned(),
            "EXPLAIN FLUSH",
            StatusCode::BAD_REQUEST,
        ),
        (
            "POST",
            "/sql?timeout=50ms".to_owned(),
            slow,
            StatusCode::GATEWAY_TIMEOUT,
        ),
        (
            "POST",
            "/sql".to_owned(),
            memory_hog,
            StatusCode::INSUFFICIENT_STORAGE,
        ),
    ] {
        let request = Request::builder()
            .method(method)
            .uri(&uri)
            .body(Body::from(body))
            .unwrap();
        let response = router.clone().oneshot(request).await.unwrap();
        assert_eq!(response.status(), status, "{method} {uri} {body}");

        let media_type = response.headers()["content-type"].clone();
        assert_eq!(media_type, "application/json", "{method} {uri} {body}");
        let bytes = axum::body::to_bytes(response.into_body(), 1 << 20)
            .await
            .unwrap();
        let json: serde_json::Value = serde_json::from_slice(&bytes).unwrap();

        if status != StatusCode::OK {
            assert!(
                json["message"].as_str().is_some_and(|m| !m.is_empty()),
                "{json}"
            );
            assert_eq!(json["error"], json["message"]);
            assert!(
                json["code"].is_string() && json["data"].is_array(),
                "{json}"
            );
            assert!(
                json["line"].is_u64() && json["errorId"].is_string(),
                "{json}"
            );
            assert_eq!(json.get("column").is_some(), json["line"] != 0, "{json}");
        }
    }

    node.cluster.shutdown().await;
}
