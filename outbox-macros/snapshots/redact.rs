///Version 1 of the `passport.shown` payload, generated from the changelog of [`PassportShown`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
#[serde(rename_all = "camelCase")]
pub struct PassportShownV1 {
    ///The `number` field of version 1.
    #[serde(alias = "document-number")]
    pub number: String,
    ///The `r#type` field of version 1.
    #[serde(rename(serialize = "kind", deserialize = "sort"), alias = "kind")]
    pub r#type: u8,
    ///The `country` field of version 1.
    pub country: String,
    ///The `stamp` field of version 1.
    pub stamp: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for PassportShownV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("PassportShownV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PassportShownV1 {
    const TYPE: &'static str = "passport.shown";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
///Version 2 of the `passport.shown` payload, generated from the changelog of [`PassportShown`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
#[serde(rename_all = "camelCase")]
pub struct PassportShownV2 {
    ///The `number` field of version 2.
    #[serde(alias = "document-number")]
    pub number: String,
    ///The `r#type` field of version 2.
    #[serde(rename(serialize = "kind", deserialize = "sort"), alias = "kind")]
    pub r#type: u8,
    ///The `country` field of version 2.
    pub country: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for PassportShownV2 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("PassportShownV2").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PassportShownV2 {
    const TYPE: &'static str = "passport.shown";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, PassportShownV1>(raw)
    }
}
///Version 3 of the `passport.shown` payload, generated from the changelog of [`PassportShown`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
#[serde(rename_all = "camelCase")]
pub struct PassportShownV3 {
    ///The `document_number` field of version 3.
    #[serde(alias = "document-number")]
    pub document_number: String,
    ///The `r#type` field of version 3.
    #[serde(rename(serialize = "kind", deserialize = "sort"), alias = "kind")]
    pub r#type: u8,
    ///The `country` field of version 3.
    pub country: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for PassportShownV3 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("PassportShownV3").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PassportShownV3 {
    const TYPE: &'static str = "passport.shown";
    const VERSION: u16 = 3u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, PassportShownV2>(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PassportShown {
    const TYPE: &'static str = "passport.shown";
    const VERSION: u16 = 4u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, PassportShownV3>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<PassportShownV1> for PassportShownV2 {
    #[inline]
    fn upcast_from(
        old: PassportShownV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.number, &old.r#type, &old.country, &old.stamp);
        ::core::result::Result::Ok(Self {
            number: old.number,
            r#type: old.r#type,
            country: old.country,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<PassportShownV2> for PassportShownV3 {
    #[inline]
    fn upcast_from(
        old: PassportShownV2,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.number, &old.r#type, &old.country);
        ::core::result::Result::Ok(Self {
            document_number: old.number,
            r#type: old.r#type,
            country: old.country,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<PassportShownV3> for PassportShown {
    #[inline]
    fn upcast_from(
        old: PassportShownV3,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.document_number, &old.r#type, &old.country);
        ::core::result::Result::Ok(Self {
            document_number: old.document_number,
            r#type: {
                let convert: fn(u8) -> String = kind;
                convert(old.r#type)
            },
            country: old.country,
        })
    }
}
#[doc(hidden)]
pub type PassportShownV4 = PassportShown;
const _: ::core::marker::PhantomData<
    (PassportShownV1, PassportShownV2, PassportShownV3, PassportShownV4),
> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for PassportShown {}
::outbox_runtime::__private::describe_event! {
    { event_type : "passport.shown", formerly : & [], oldest_version : 1u16,
    latest_version : 4u16, compatible_version : < PassportShown as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(PassportShown)),
    retired : false, redactions : & [::outbox_runtime::Redaction::Fields(&
    ["document-number", "kind", "number", "sort", "stamp"]),
    ::outbox_runtime::Redaction::Fields(& ["document-number", "kind", "number", "sort"]),
    ::outbox_runtime::Redaction::Fields(& ["document-number", "documentNumber", "kind",
    "sort"]), ::outbox_runtime::Redaction::Fields(& ["document-number", "documentNumber",
    "kind", "sort"])], check : | raw | < PassportShown as ::outbox_runtime::Payload >
    ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < PassportShownV1 >,
    ::outbox_runtime::__private::schema_of:: < PassportShownV2 >,
    ::outbox_runtime::__private::schema_of:: < PassportShownV3 >,
    ::outbox_runtime::__private::schema_of:: < PassportShown >], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< PassportShown as
    ::outbox_runtime::Payload > ::load(raw)),
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PassportLost {
    const TYPE: &'static str = "passport.lost";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    fn external_steps(
        steps: &mut ::std::vec::Vec<::outbox_runtime::__private::ExternalStep>,
    ) {
        <PassportLostV1 as ::outbox_runtime::Payload>::external_steps(steps);
    }
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, PassportLostV1>(raw)
    }
}
const _: () = if <PassportLostV1 as ::outbox_runtime::Payload>::VERSION != 0 {
    ::core::assert!(
        < PassportLostV1 as ::outbox_runtime::Payload > ::RETIRED,
        "`from` must name a `retired` event, because it defines the next version; to map a producer's event to your own type, put `#[event(from = TheirEvent)]` on a variant of an `EventSet`"
    );
    ::core::assert!(
        < PassportLostV1 as ::outbox_runtime::Payload > ::VERSION == 1u16 &&
        ::outbox_runtime::__private::same_name(< PassportLostV1 as
        ::outbox_runtime::Payload > ::TYPE, "passport.lost"),
        "`from` must name version 1 of `passport.lost`"
    );
};
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<PassportLostV1> for PassportLost {
    #[inline]
    fn upcast_from(
        old: PassportLostV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let convert: fn(
            PassportLostV1,
            &::outbox_runtime::EventContext,
        ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> = with_holder;
        convert(old, cx)
    }
}
#[doc(hidden)]
pub type PassportLostV2 = PassportLost;
const _: ::core::marker::PhantomData<(PassportLostV2,)> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for PassportLost {}
::outbox_runtime::__private::describe_event! {
    { event_type : "passport.lost", formerly : & [], oldest_version : 2u16,
    latest_version : 2u16, compatible_version : < PassportLost as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(PassportLost)),
    retired : false, redactions : & [::outbox_runtime::Redaction::AllExcept(&
    ["lostIn"])], check : | raw | < PassportLost as ::outbox_runtime::Payload >
    ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < PassportLost >], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< PassportLost as
    ::outbox_runtime::Payload > ::load(raw)),
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PassportLostV1 {
    const TYPE: &'static str = "passport.lost";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    const RETIRED: bool = true;
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
::outbox_runtime::__private::describe_event! {
    { event_type : "passport.lost", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < PassportLostV1 as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(PassportLostV1)),
    retired : true, redactions : & [], check : | raw | < PassportLostV1 as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < PassportLostV1 >], upcast : | _ |
    ::core::result::Result::Ok(::core::option::Option::None),
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PassportFound {
    const TYPE: &'static str = "passport.found";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for PassportFound {}
::outbox_runtime::__private::describe_event! {
    { event_type : "passport.found", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < PassportFound as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(PassportFound)),
    retired : false, redactions : & [::outbox_runtime::Redaction::AllExcept(& [])], check
    : | raw | < PassportFound as ::outbox_runtime::Payload > ::load(raw)
    .map(::core::mem::drop), } schemas : & [::outbox_runtime::__private::schema_of:: <
    PassportFound >], upcast : | raw | ::outbox_runtime::__private::upcast_to_json(<
    PassportFound as ::outbox_runtime::Payload > ::load(raw)),
}
