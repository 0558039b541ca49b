///Version 1 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV1 {
    ///The `a` field of version 1.
    pub a: u8,
    ///The `old` field of version 1.
    pub old: bool,
    ///The `gone` field of version 1.
    pub gone: Option<String>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV1 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
///Version 2 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV2 {
    ///The `a` field of version 2.
    pub a: u8,
    ///The `b` field of version 2.
    pub b: u8,
    ///The `old` field of version 2.
    pub old: bool,
    ///The `gone` field of version 2.
    pub gone: Option<String>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV2 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV2").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV2 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV1>(raw)
    }
}
///Version 3 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV3 {
    ///The `c` field of version 3.
    pub c: u8,
    ///The `b` field of version 3.
    pub b: u8,
    ///The `old` field of version 3.
    pub old: bool,
    ///The `gone` field of version 3.
    pub gone: Option<String>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV3 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV3").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV3 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 3u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV2>(raw)
    }
}
///Version 4 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV4 {
    ///The `c` field of version 4.
    pub c: u16,
    ///The `b` field of version 4.
    pub b: u8,
    ///The `old` field of version 4.
    pub old: bool,
    ///The `gone` field of version 4.
    pub gone: Option<String>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV4 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV4").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV4 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 4u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV3>(raw)
    }
}
///Version 5 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV5 {
    ///The `c` field of version 5.
    pub c: u16,
    ///The `b` field of version 5.
    pub b: u8,
    ///The `old` field of version 5.
    pub old: bool,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV5 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV5").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV5 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 5u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV4>(raw)
    }
}
///Version 6 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV6 {
    ///The `c` field of version 6.
    pub c: u16,
    ///The `d` field of version 6.
    pub d: u8,
    ///The `old` field of version 6.
    pub old: bool,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV6 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV6").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV6 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 6u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV5>(raw)
    }
}
///Version 7 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV7 {
    ///The `c` field of version 7.
    pub c: u16,
    ///The `d` field of version 7.
    pub d: u16,
    ///The `old` field of version 7.
    pub old: bool,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV7 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV7").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV7 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 7u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV6>(raw)
    }
}
///Version 8 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV8 {
    ///The `c` field of version 8.
    pub c: u16,
    ///The `d` field of version 8.
    pub d: u16,
    ///The `e` field of version 8.
    pub e: Vec<u8>,
    ///The `old` field of version 8.
    pub old: bool,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV8 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV8").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV8 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 8u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV7>(raw)
    }
}
///Version 9 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV9 {
    ///The `f` field of version 9.
    pub f: u16,
    ///The `d` field of version 9.
    pub d: u16,
    ///The `e` field of version 9.
    pub e: Vec<u8>,
    ///The `old` field of version 9.
    pub old: bool,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV9 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV9").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV9 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 9u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV8>(raw)
    }
}
///Version 10 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV10 {
    ///The `f` field of version 10.
    pub f: u32,
    ///The `d` field of version 10.
    pub d: u16,
    ///The `e` field of version 10.
    pub e: Vec<u8>,
    ///The `old` field of version 10.
    pub old: bool,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV10 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV10").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV10 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 10u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV9>(raw)
    }
}
///Version 11 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV11 {
    ///The `h` field of version 11.
    pub h: u32,
    ///The `g` field of version 11.
    pub g: u16,
    ///The `e` field of version 11.
    pub e: Vec<u8>,
    ///The `old` field of version 11.
    pub old: bool,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV11 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV11").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV11 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 11u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV10>(raw)
    }
}
///Version 12 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV12 {
    ///The `h` field of version 12.
    pub h: u32,
    ///The `g` field of version 12.
    pub g: u16,
    ///The `new` field of version 12.
    pub new: bool,
    ///The `e` field of version 12.
    pub e: Vec<u8>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV12 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV12").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV12 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 12u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV11>(raw)
    }
}
///Version 13 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV13 {
    ///The `h` field of version 13.
    pub h: u32,
    ///The `g` field of version 13.
    pub g: u16,
    ///The `newer` field of version 13.
    pub newer: bool,
    ///The `e` field of version 13.
    pub e: Vec<u8>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV13 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV13").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV13 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 13u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV12>(raw)
    }
}
///Version 14 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV14 {
    ///The `h` field of version 14.
    pub h: u32,
    ///The `g` field of version 14.
    pub g: u16,
    ///The `newest` field of version 14.
    pub newest: bool,
    ///The `e` field of version 14.
    pub e: Vec<u8>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV14 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV14").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV14 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 14u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV13>(raw)
    }
}
///Version 15 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV15 {
    ///The `h` field of version 15.
    pub h: u32,
    ///The `g` field of version 15.
    pub g: u32,
    ///The `newest` field of version 15.
    pub newest: bool,
    ///The `e` field of version 15.
    pub e: Vec<u8>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV15 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV15").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV15 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 15u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV14>(raw)
    }
}
///Version 16 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV16 {
    ///The `h` field of version 16.
    pub h: u64,
    ///The `g` field of version 16.
    pub g: u32,
    ///The `newest` field of version 16.
    pub newest: bool,
    ///The `e` field of version 16.
    pub e: Vec<u8>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV16 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV16").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV16 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 16u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV15>(raw)
    }
}
///Version 17 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV17 {
    ///The `h` field of version 17.
    pub h: u64,
    ///The `g` field of version 17.
    pub g: u32,
    ///The `newest` field of version 17.
    pub newest: bool,
    ///The `text` field of version 17.
    pub text: String,
    ///The `e` field of version 17.
    pub e: Vec<u8>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV17 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV17").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV17 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 17u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV16>(raw)
    }
}
///Version 18 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV18 {
    ///The `h` field of version 18.
    pub h: u64,
    ///The `g` field of version 18.
    pub g: u32,
    ///The `newest` field of version 18.
    pub newest: bool,
    ///The `text` field of version 18.
    pub text: String,
    ///The `list` field of version 18.
    pub list: Vec<u8>,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV18 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV18").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV18 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 18u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV17>(raw)
    }
}
///Version 19 of the `saga.told` payload, generated from the changelog of [`SagaTold`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct SagaToldV19 {
    ///The `h` field of version 19.
    pub h: u64,
    ///The `g` field of version 19.
    pub g: u32,
    ///The `newest` field of version 19.
    pub newest: bool,
    ///The `text` field of version 19.
    pub text: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for SagaToldV19 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("SagaToldV19").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaToldV19 {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 19u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV18>(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SagaTold {
    const TYPE: &'static str = "saga.told";
    const VERSION: u16 = 20u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SagaToldV19>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV1> for SagaToldV2 {
    #[inline]
    fn upcast_from(
        old: SagaToldV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.a, &old.old, &old.gone);
        ::core::result::Result::Ok(Self {
            a: old.a,
            b: 2,
            old: old.old,
            gone: old.gone,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV2> for SagaToldV3 {
    #[inline]
    fn upcast_from(
        old: SagaToldV2,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.a, &old.b, &old.old, &old.gone);
        ::core::result::Result::Ok(Self {
            c: old.a,
            b: old.b,
            old: old.old,
            gone: old.gone,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV3> for SagaToldV4 {
    #[inline]
    fn upcast_from(
        old: SagaToldV3,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.c, &old.b, &old.old, &old.gone);
        ::core::result::Result::Ok(Self {
            c: <u16 as ::core::convert::From<u8>>::from(old.c),
            b: old.b,
            old: old.old,
            gone: old.gone,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV4> for SagaToldV5 {
    #[inline]
    fn upcast_from(
        old: SagaToldV4,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.c, &old.b, &old.old, &old.gone);
        ::core::result::Result::Ok(Self {
            c: old.c,
            b: old.b,
            old: old.old,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV5> for SagaToldV6 {
    #[inline]
    fn upcast_from(
        old: SagaToldV5,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.c, &old.b, &old.old);
        ::core::result::Result::Ok(Self {
            c: old.c,
            d: old.b,
            old: old.old,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV6> for SagaToldV7 {
    #[inline]
    fn upcast_from(
        old: SagaToldV6,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.c, &old.d, &old.old);
        ::core::result::Result::Ok(Self {
            c: old.c,
            d: <u16 as ::core::convert::From<u8>>::from(old.d),
            old: old.old,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV7> for SagaToldV8 {
    #[inline]
    fn upcast_from(
        old: SagaToldV7,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.c, &old.d, &old.old);
        ::core::result::Result::Ok(Self {
            c: old.c,
            d: old.d,
            e: vec![8],
            old: old.old,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV8> for SagaToldV9 {
    #[inline]
    fn upcast_from(
        old: SagaToldV8,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.c, &old.d, &old.e, &old.old);
        ::core::result::Result::Ok(Self {
            f: old.c,
            d: old.d,
            e: old.e,
            old: old.old,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV9> for SagaToldV10 {
    #[inline]
    fn upcast_from(
        old: SagaToldV9,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.f, &old.d, &old.e, &old.old);
        ::core::result::Result::Ok(Self {
            f: <u32 as ::core::convert::From<u16>>::from(old.f),
            d: old.d,
            e: old.e,
            old: old.old,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV10> for SagaToldV11 {
    #[inline]
    fn upcast_from(
        old: SagaToldV10,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.f, &old.d, &old.e, &old.old);
        ::core::result::Result::Ok(Self {
            h: old.f,
            g: old.d,
            e: old.e,
            old: old.old,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV11> for SagaToldV12 {
    #[inline]
    fn upcast_from(
        old: SagaToldV11,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.h, &old.g, &old.e, &old.old);
        ::core::result::Result::Ok(Self {
            h: old.h,
            g: old.g,
            new: true,
            e: old.e,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV12> for SagaToldV13 {
    #[inline]
    fn upcast_from(
        old: SagaToldV12,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.h, &old.g, &old.new, &old.e);
        ::core::result::Result::Ok(Self {
            h: old.h,
            g: old.g,
            newer: old.new,
            e: old.e,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV13> for SagaToldV14 {
    #[inline]
    fn upcast_from(
        old: SagaToldV13,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.h, &old.g, &old.newer, &old.e);
        ::core::result::Result::Ok(Self {
            h: old.h,
            g: old.g,
            newest: old.newer,
            e: old.e,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV14> for SagaToldV15 {
    #[inline]
    fn upcast_from(
        old: SagaToldV14,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.h, &old.g, &old.newest, &old.e);
        ::core::result::Result::Ok(Self {
            h: old.h,
            g: <u32 as ::core::convert::From<u16>>::from(old.g),
            newest: old.newest,
            e: old.e,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV15> for SagaToldV16 {
    #[inline]
    fn upcast_from(
        old: SagaToldV15,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.h, &old.g, &old.newest, &old.e);
        ::core::result::Result::Ok(Self {
            h: <u64 as ::core::convert::From<u32>>::from(old.h),
            g: old.g,
            newest: old.newest,
            e: old.e,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV16> for SagaToldV17 {
    #[inline]
    fn upcast_from(
        old: SagaToldV16,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.h, &old.g, &old.newest, &old.e);
        ::core::result::Result::Ok(Self {
            h: old.h,
            g: old.g,
            newest: old.newest,
            text: "told".to_owned(),
            e: old.e,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV17> for SagaToldV18 {
    #[inline]
    fn upcast_from(
        old: SagaToldV17,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.h, &old.g, &old.newest, &old.text, &old.e);
        ::core::result::Result::Ok(Self {
            h: old.h,
            g: old.g,
            newest: old.newest,
            text: old.text,
            list: old.e,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV18> for SagaToldV19 {
    #[inline]
    fn upcast_from(
        old: SagaToldV18,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.h, &old.g, &old.newest, &old.text, &old.list);
        ::core::result::Result::Ok(Self {
            h: old.h,
            g: old.g,
            newest: old.newest,
            text: old.text,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<SagaToldV19> for SagaTold {
    #[inline]
    fn upcast_from(
        old: SagaToldV19,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.h, &old.g, &old.newest, &old.text);
        ::core::result::Result::Ok(Self {
            first: old.h,
            second: old.g,
            newest: old.newest,
            text: old.text,
        })
    }
}
#[doc(hidden)]
pub type SagaToldV20 = SagaTold;
const _: ::core::marker::PhantomData<
    (
        SagaToldV1,
        SagaToldV2,
        SagaToldV3,
        SagaToldV4,
        SagaToldV5,
        SagaToldV6,
        SagaToldV7,
        SagaToldV8,
        SagaToldV9,
        SagaToldV10,
        SagaToldV11,
        SagaToldV12,
        SagaToldV13,
        SagaToldV14,
        SagaToldV15,
        SagaToldV16,
        SagaToldV17,
        SagaToldV18,
        SagaToldV19,
        SagaToldV20,
    ),
> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for SagaTold {}
::outbox_runtime::__private::describe_event! {
    { event_type : "saga.told", formerly : & [], oldest_version : 1u16, latest_version :
    20u16, compatible_version : < SagaTold as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(SagaTold)), retired : false, redactions : & [], check : | raw | <
    SagaTold as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas
    : & [::outbox_runtime::__private::schema_of:: < SagaToldV1 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV2 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV3 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV4 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV5 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV6 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV7 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV8 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV9 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV10 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV11 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV12 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV13 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV14 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV15 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV16 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV17 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV18 >,
    ::outbox_runtime::__private::schema_of:: < SagaToldV19 >,
    ::outbox_runtime::__private::schema_of:: < SagaTold >], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< SagaTold as ::outbox_runtime::Payload >
    ::load(raw)),
}
