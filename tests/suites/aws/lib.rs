//! Compiles the Rust examples in the guide's chapter on SNS and SQS.
#![cfg(doctest)]

#[doc = include_str!("../../../book/src/sns-and-sqs.md")]
struct SnsAndSqs;
