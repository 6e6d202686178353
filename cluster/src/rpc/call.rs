//! Typed calls between nodes.
//!
//! Each call is a type that [`peer_calls`] declares next to the code that serves it. The caller and
//! `rpc_server::router` both take the path and the encodings from that type. Raft's messages have
//! their own codec (`raft::codec`).

use std::marker::PhantomData;

use bytes::Bytes;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use model::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::{Endpoint, read_response};
use super::{ConnectionClass, PeerBody, PeerClient, full_body};
use crate::{Error, Result};

/// The start of every path.
pub(crate) const PATH_PREFIX: &str = "/peer/v1/";

/// A call to another node. A value holds the number in its path, if there is one.
pub(crate) trait PeerCall {
    /// The path after [`PATH_PREFIX`], in which `N` stands for a shard id or a log index.
    const ROUTE: &'static str;
    const CLASS: ConnectionClass;
    type Request: Codec;
    type Response: Codec;

    /// Returns the full path.
    fn path(&self) -> String {
        [PATH_PREFIX, Self::ROUTE].concat()
    }

    /// Decodes the body of a request.
    fn decode(body: Bytes) -> Result<RequestOf<Self>> {
        Self::Request::decode(body).map_err(|error| {
            Error::peer_failed(
                "a peer",
                format!("malformed request to {}: {error}", Self::ROUTE),
            )
        })
    }
}

pub(crate) type RequestOf<C> = <<C as PeerCall>::Request as Codec>::Value;
pub(crate) type ResponseOf<C> = <<C as PeerCall>::Response as Codec>::Value;

/// Declares calls as `Name: "route" on ConnectionClass, RequestCodec => ResponseCodec;`. A route
/// with `N` needs `Name(Number)`.
macro_rules! peer_calls {
    ($(
        $(#[$doc:meta])*
        $name:ident $(($number:ty))?: $route:literal on $class:ident, $request:ty => $response:ty;
    )*) => {$(
        $(#[$doc])*
        pub(crate) struct $name $((pub(crate) $number))?;

        impl $crate::rpc::call::PeerCall for $name {
            const ROUTE: &'static str = $route;
            const CLASS: $crate::rpc::ConnectionClass = $crate::rpc::ConnectionClass::$class;
            type Request = $request;
            type Response = $response;

            $(fn path(&self) -> String {
                let route = $route.replace('N', &<$number>::to_string(&self.0));
                [$crate::rpc::call::PATH_PREFIX, &route].concat()
            })?
        }
    )*};
}
pub(crate) use peer_calls;

/// The encoding of a body. `()` is an empty body, and [`Bytes`] one that its call describes.
pub(crate) trait Codec {
    type Value;

    fn encode(value: &Self::Value) -> Bytes;
    fn decode(body: Bytes) -> serde_json::Result<Self::Value>;
}

impl Codec for () {
    type Value = ();

    fn encode((): &()) -> Bytes {
        Bytes::new()
    }

    fn decode(_: Bytes) -> serde_json::Result<()> {
        Ok(())
    }
}

impl Codec for Bytes {
    type Value = Bytes;

    fn encode(value: &Bytes) -> Bytes {
        value.clone()
    }

    fn decode(body: Bytes) -> serde_json::Result<Bytes> {
        Ok(body)
    }
}

/// A body in JSON.
pub(crate) struct Json<T>(PhantomData<T>);

impl<T: Serialize + DeserializeOwned> Codec for Json<T> {
    type Value = T;

    fn encode(value: &T) -> Bytes {
        serde_json::to_vec(value)
            .expect("serializing to memory cannot fail")
            .into()
    }

    fn decode(body: Bytes) -> serde_json::Result<T> {
        serde_json::from_slice(&body)
    }
}

/// A body that is empty for `None`.
impl<C: Codec> Codec for Option<C> {
    type Value = Option<C::Value>;

    fn encode(value: &Self::Value) -> Bytes {
        value.as_ref().map(C::encode).unwrap_or_default()
    }

    fn decode(body: Bytes) -> serde_json::Result<Self::Value> {
        (!body.is_empty()).then(|| C::decode(body)).transpose()
    }
}

impl PeerClient {
    /// Makes `call` to a node and decodes the response. Fails like [`call`](Self::call).
    pub(crate) async fn request<C: PeerCall>(
        &self,
        node: NodeId,
        call: C,
        request: &RequestOf<C>,
    ) -> Result<ResponseOf<C>> {
        let body = C::Request::encode(request);
        decode_response::<C>(node, self.call(node, C::CLASS, &call.path(), body).await?)
    }

    /// Like [`request`](Self::request), but to an address whose node is not known yet.
    pub(crate) async fn request_at<C: PeerCall>(
        &self,
        endpoint: &Endpoint,
        call: C,
        request: &RequestOf<C>,
    ) -> Result<ResponseOf<C>> {
        let body = C::Request::encode(request);
        let response = self
            .call_endpoint(endpoint, C::CLASS, &call.path(), body)
            .await?;
        decode_response::<C>(endpoint, response)
    }

    /// Like [`request`](Self::request), but returns the response as a stream once it has started.
    pub(crate) async fn request_stream<C: PeerCall<Response = Bytes>>(
        &self,
        node: NodeId,
        call: C,
        request: &RequestOf<C>,
    ) -> Result<Incoming> {
        self.open(
            node,
            C::CLASS,
            &call.path(),
            full_body(C::Request::encode(request)),
        )
        .await
    }

    /// Posts `body` to `path`, and returns the body of a successful response as a stream.
    pub(crate) async fn open(
        &self,
        node: NodeId,
        class: ConnectionClass,
        path: &str,
        body: PeerBody,
    ) -> Result<Incoming> {
        let request = Request::post(path)
            .body(body)
            .expect("internal paths are valid URIs");
        let response = self.send(node, class, request).await?;
        if response.status() == StatusCode::OK {
            return Ok(response.into_body());
        }
        let result = read_response(&node.to_string(), response).await;
        Err(result.expect_err("only status 200 is a success"))
    }
}

fn decode_response<C: PeerCall>(node: impl ToString, body: Bytes) -> Result<ResponseOf<C>> {
    C::Response::decode(body)
        .map_err(|error| Error::peer_failed(node, format!("invalid response: {error}")))
}

/// Splits a path into its route and the number for which `N` stands in it, which is 0 if there is none.
pub(crate) fn split_route(path: &str) -> (String, u64) {
    let mut segments: Vec<&str> = path.split('/').collect();
    for segment in &mut segments {
        if let Ok(number) = segment.parse() {
            *segment = "N";
            return (segments.join("/"), number);
        }
    }
    (path.to_owned(), 0)
}
