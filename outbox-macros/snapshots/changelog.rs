///Version 1 of the `purchase.placed` payload, generated from the changelog of [`PurchasePlaced`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct PurchasePlacedV1 {
    ///The `order_id` field of version 1.
    pub order_id: u64,
    ///The `amount` field of version 1.
    pub amount: i64,
    ///The `coupon` field of version 1.
    pub coupon: Option<String>,
}
#[automatically_derived]
impl ::core::fmt::Debug for PurchasePlacedV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("PurchasePlacedV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PurchasePlacedV1 {
    const TYPE: &'static str = "purchase.placed";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
///Version 2 of the `purchase.placed` payload, generated from the changelog of [`PurchasePlaced`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct PurchasePlacedV2 {
    ///The `order_id` field of version 2.
    pub order_id: u64,
    ///The `amount` field of version 2.
    pub amount: i64,
    ///The `currency` field of version 2.
    pub currency: Currency,
    ///The `coupon` field of version 2.
    pub coupon: Option<String>,
}
#[automatically_derived]
impl ::core::fmt::Debug for PurchasePlacedV2 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("PurchasePlacedV2").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PurchasePlacedV2 {
    const TYPE: &'static str = "purchase.placed";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, PurchasePlacedV1>(raw)
    }
}
///Version 3 of the `purchase.placed` payload, generated from the changelog of [`PurchasePlaced`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct PurchasePlacedV3 {
    ///The `order_id` field of version 3.
    pub order_id: u64,
    ///The `total` field of version 3.
    pub total: i64,
    ///The `currency` field of version 3.
    pub currency: Currency,
    ///The `coupon` field of version 3.
    pub coupon: Option<String>,
}
#[automatically_derived]
impl ::core::fmt::Debug for PurchasePlacedV3 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("PurchasePlacedV3").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PurchasePlacedV3 {
    const TYPE: &'static str = "purchase.placed";
    const VERSION: u16 = 3u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, PurchasePlacedV2>(raw)
    }
}
///Version 4 of the `purchase.placed` payload, generated from the changelog of [`PurchasePlaced`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct PurchasePlacedV4 {
    ///The `order_id` field of version 4.
    pub order_id: u64,
    ///The `total` field of version 4.
    pub total: i64,
    ///The `currency` field of version 4.
    pub currency: Currency,
}
#[automatically_derived]
impl ::core::fmt::Debug for PurchasePlacedV4 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("PurchasePlacedV4").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PurchasePlacedV4 {
    const TYPE: &'static str = "purchase.placed";
    const VERSION: u16 = 4u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, PurchasePlacedV3>(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for PurchasePlaced {
    const TYPE: &'static str = "purchase.placed";
    const VERSION: u16 = 5u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, PurchasePlacedV4>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<PurchasePlacedV1> for PurchasePlacedV2 {
    #[inline]
    fn upcast_from(
        old: PurchasePlacedV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.order_id, &old.amount, &old.coupon);
        ::core::result::Result::Ok(Self {
            order_id: old.order_id,
            amount: old.amount,
            currency: Currency::Inr,
            coupon: old.coupon,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<PurchasePlacedV2> for PurchasePlacedV3 {
    #[inline]
    fn upcast_from(
        old: PurchasePlacedV2,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.order_id, &old.amount, &old.currency, &old.coupon);
        ::core::result::Result::Ok(Self {
            order_id: old.order_id,
            total: old.amount,
            currency: old.currency,
            coupon: old.coupon,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<PurchasePlacedV3> for PurchasePlacedV4 {
    #[inline]
    fn upcast_from(
        old: PurchasePlacedV3,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.order_id, &old.total, &old.currency, &old.coupon);
        ::core::result::Result::Ok(Self {
            order_id: old.order_id,
            total: old.total,
            currency: old.currency,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<PurchasePlacedV4> for PurchasePlaced {
    #[inline]
    fn upcast_from(
        old: PurchasePlacedV4,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.order_id, &old.total, &old.currency);
        ::core::result::Result::Ok(Self {
            order_id: old.order_id,
            total: {
                let convert: fn(i64) -> Money = Money::from_minor;
                convert(old.total)
            },
            currency: old.currency,
        })
    }
}
#[doc(hidden)]
pub type PurchasePlacedV5 = PurchasePlaced;
const _: ::core::marker::PhantomData<
    (
        PurchasePlacedV1,
        PurchasePlacedV2,
        PurchasePlacedV3,
        PurchasePlacedV4,
        PurchasePlacedV5,
    ),
> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for PurchasePlaced {}
::outbox_runtime::__private::describe_event! {
    { event_type : "purchase.placed", formerly : & [], oldest_version : 1u16,
    latest_version : 5u16, compatible_version : < PurchasePlaced as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(PurchasePlaced)),
    retired : false, redactions : & [], check : | raw | < PurchasePlaced as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < PurchasePlacedV1 >,
    ::outbox_runtime::__private::schema_of:: < PurchasePlacedV2 >,
    ::outbox_runtime::__private::schema_of:: < PurchasePlacedV3 >,
    ::outbox_runtime::__private::schema_of:: < PurchasePlacedV4 >,
    ::outbox_runtime::__private::schema_of:: < PurchasePlaced >], type_names : &
    [::core::any::type_name:: < PurchasePlacedV1 >, ::core::any::type_name:: <
    PurchasePlacedV2 >, ::core::any::type_name:: < PurchasePlacedV3 >,
    ::core::any::type_name:: < PurchasePlacedV4 >, ::core::any::type_name:: <
    PurchasePlaced >], show : & [| raw | < PurchasePlacedV1 as ::outbox_runtime::Payload
    > ::load(raw).map(| _event | ::std::vec::Vec::from([("order_id",
    ::outbox_runtime::__private::Show::new(& _event.order_id).show()), ("amount",
    ::outbox_runtime::__private::Show::new(& _event.amount).show()), ("coupon",
    ::outbox_runtime::__private::Show::new(& _event.coupon).show())])), | raw | <
    PurchasePlacedV2 as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("order_id", ::outbox_runtime::__private::Show::new(& _event
    .order_id).show()), ("amount", ::outbox_runtime::__private::Show::new(& _event
    .amount).show()), ("currency", ::outbox_runtime::__private::Show::new(& _event
    .currency).show()), ("coupon", ::outbox_runtime::__private::Show::new(& _event
    .coupon).show())])), | raw | < PurchasePlacedV3 as ::outbox_runtime::Payload >
    ::load(raw).map(| _event | ::std::vec::Vec::from([("order_id",
    ::outbox_runtime::__private::Show::new(& _event.order_id).show()), ("total",
    ::outbox_runtime::__private::Show::new(& _event.total).show()), ("currency",
    ::outbox_runtime::__private::Show::new(& _event.currency).show()), ("coupon",
    ::outbox_runtime::__private::Show::new(& _event.coupon).show())])), | raw | <
    PurchasePlacedV4 as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("order_id", ::outbox_runtime::__private::Show::new(& _event
    .order_id).show()), ("total", ::outbox_runtime::__private::Show::new(& _event.total)
    .show()), ("currency", ::outbox_runtime::__private::Show::new(& _event.currency)
    .show())])), | raw | < PurchasePlaced as ::outbox_runtime::Payload > ::load(raw)
    .map(| _event | ::std::vec::Vec::from([("order_id",
    ::outbox_runtime::__private::Show::new(& _event.order_id).show()), ("total",
    ::outbox_runtime::__private::Show::new(& _event.total).show()), ("currency",
    ::outbox_runtime::__private::Show::new(& _event.currency).show())]))], upcast : | raw
    | ::outbox_runtime::__private::upcast_to_json(< PurchasePlaced as
    ::outbox_runtime::Payload > ::load(raw)), rewrite :
    ::outbox_runtime::__private::rewrite_json:: < PurchasePlaced >, removed : & [(4u16,
    "coupon")],
}
///Version 1 of the `guest.registered` payload, generated from the changelog of [`GuestRegistered`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct GuestRegisteredV1 {
    ///The `age` field of version 1.
    pub age: String,
    ///The `visits` field of version 1.
    pub visits: u16,
    ///The `name` field of version 1.
    pub name: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for GuestRegisteredV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("GuestRegisteredV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for GuestRegisteredV1 {
    const TYPE: &'static str = "guest.registered";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
///Version 2 of the `guest.registered` payload, generated from the changelog of [`GuestRegistered`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct GuestRegisteredV2 {
    ///The `first` field of version 2.
    pub first: String,
    ///The `last` field of version 2.
    pub last: String,
    ///The `age` field of version 2.
    pub age: String,
    ///The `visits` field of version 2.
    pub visits: u16,
}
#[automatically_derived]
impl ::core::fmt::Debug for GuestRegisteredV2 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("GuestRegisteredV2").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for GuestRegisteredV2 {
    const TYPE: &'static str = "guest.registered";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, GuestRegisteredV1>(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for GuestRegistered {
    const TYPE: &'static str = "guest.registered";
    const VERSION: u16 = 3u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, GuestRegisteredV2>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<GuestRegisteredV1> for GuestRegisteredV2 {
    #[inline]
    fn upcast_from(
        old: GuestRegisteredV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.age, &old.visits, &old.name);
        let convert: fn(
            GuestRegisteredV1,
            &::outbox_runtime::EventContext,
        ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> = split_name;
        convert(old, cx)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<GuestRegisteredV2> for GuestRegistered {
    #[inline]
    fn upcast_from(
        old: GuestRegisteredV2,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.first, &old.last, &old.age, &old.visits);
        ::core::result::Result::Ok(Self {
            first: old.first,
            last: old.last,
            age: {
                let convert: fn(String) -> ::core::result::Result<u8, _> = parse_age;
                convert(old.age)?
            },
            visits: <u32 as ::core::convert::From<u16>>::from(old.visits),
        })
    }
}
#[doc(hidden)]
pub type GuestRegisteredV3 = GuestRegistered;
const _: ::core::marker::PhantomData<
    (GuestRegisteredV1, GuestRegisteredV2, GuestRegisteredV3),
> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for GuestRegistered {}
::outbox_runtime::__private::describe_event! {
    { event_type : "guest.registered", formerly : & [], oldest_version : 1u16,
    latest_version : 3u16, compatible_version : < GuestRegistered as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(GuestRegistered)),
    retired : false, redactions : & [], check : | raw | < GuestRegistered as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < GuestRegisteredV1 >,
    ::outbox_runtime::__private::schema_of:: < GuestRegisteredV2 >,
    ::outbox_runtime::__private::schema_of:: < GuestRegistered >], type_names : &
    [::core::any::type_name:: < GuestRegisteredV1 >, ::core::any::type_name:: <
    GuestRegisteredV2 >, ::core::any::type_name:: < GuestRegistered >], show : & [| raw |
    < GuestRegisteredV1 as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("age", ::outbox_runtime::__private::Show::new(& _event.age)
    .show()), ("visits", ::outbox_runtime::__private::Show::new(& _event.visits).show()),
    ("name", ::outbox_runtime::__private::Show::new(& _event.name).show())])), | raw | <
    GuestRegisteredV2 as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("first", ::outbox_runtime::__private::Show::new(& _event
    .first).show()), ("last", ::outbox_runtime::__private::Show::new(& _event.last)
    .show()), ("age", ::outbox_runtime::__private::Show::new(& _event.age).show()),
    ("visits", ::outbox_runtime::__private::Show::new(& _event.visits).show())])), | raw
    | < GuestRegistered as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("first", ::outbox_runtime::__private::Show::new(& _event
    .first).show()), ("last", ::outbox_runtime::__private::Show::new(& _event.last)
    .show()), ("age", ::outbox_runtime::__private::Show::new(& _event.age).show()),
    ("visits", ::outbox_runtime::__private::Show::new(& _event.visits).show())]))],
    upcast : | raw | ::outbox_runtime::__private::upcast_to_json(< GuestRegistered as
    ::outbox_runtime::Payload > ::load(raw)), rewrite :
    ::outbox_runtime::__private::rewrite_json:: < GuestRegistered >, removed : & [(2u16,
    "name")],
}
///Version 1 of the `invoice.sent` payload, generated from the changelog of [`InvoiceSentV2`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct InvoiceSentV1 {
    ///The `lines` field of version 1.
    pub lines: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for InvoiceSentV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("InvoiceSentV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for InvoiceSentV1 {
    const TYPE: &'static str = "invoice.sent";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for InvoiceSentV2 {
    const TYPE: &'static str = "invoice.sent";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    const RETIRED: bool = true;
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, InvoiceSentV1>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<InvoiceSentV1> for InvoiceSentV2 {
    #[inline]
    fn upcast_from(
        old: InvoiceSentV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.lines);
        ::core::result::Result::Ok(Self { lines: old.lines, vat: 0 })
    }
}
const _: ::core::marker::PhantomData<(InvoiceSentV1, InvoiceSentV2)> = ::core::marker::PhantomData;
::outbox_runtime::__private::describe_event! {
    { event_type : "invoice.sent", formerly : & [], oldest_version : 1u16, latest_version
    : 2u16, compatible_version : < InvoiceSentV2 as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(InvoiceSentV2)), retired : true, redactions : & [], check : | raw
    | < InvoiceSentV2 as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop),
    } schemas : & [::outbox_runtime::__private::schema_of:: < InvoiceSentV1 >,
    ::outbox_runtime::__private::schema_of:: < InvoiceSentV2 >], type_names : &
    [::core::any::type_name:: < InvoiceSentV1 >, ::core::any::type_name:: < InvoiceSentV2
    >], show : & [| raw | < InvoiceSentV1 as ::outbox_runtime::Payload > ::load(raw)
    .map(| _event | ::std::vec::Vec::from([("lines",
    ::outbox_runtime::__private::Show::new(& _event.lines).show())])), | raw | <
    InvoiceSentV2 as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("lines", ::outbox_runtime::__private::Show::new(& _event
    .lines).show()), ("vat", ::outbox_runtime::__private::Show::new(& _event.vat)
    .show())]))], upcast : | _ |
    ::core::result::Result::Ok(::core::option::Option::None),
}
///Version 3 of the `invoice.sent` payload, generated from the changelog of [`InvoiceSent`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct InvoiceSentV3 {
    ///The `rows` field of version 3.
    pub rows: Vec<String>,
    ///The `vat` field of version 3.
    pub vat: u8,
}
#[automatically_derived]
impl ::core::fmt::Debug for InvoiceSentV3 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("InvoiceSentV3").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for InvoiceSentV3 {
    const TYPE: &'static str = "invoice.sent";
    const VERSION: u16 = 3u16;
    const FORMERLY: &'static [&'static str] = &[];
    fn external_steps(
        steps: &mut ::std::vec::Vec<::outbox_runtime::__private::ExternalStep>,
    ) {
        <InvoiceSentV2 as ::outbox_runtime::Payload>::external_steps(steps);
    }
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, InvoiceSentV2>(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for InvoiceSent {
    const TYPE: &'static str = "invoice.sent";
    const VERSION: u16 = 4u16;
    const FORMERLY: &'static [&'static str] = &[];
    fn external_steps(
        steps: &mut ::std::vec::Vec<::outbox_runtime::__private::ExternalStep>,
    ) {
        <InvoiceSentV2 as ::outbox_runtime::Payload>::external_steps(steps);
    }
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, InvoiceSentV3>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<InvoiceSentV3> for InvoiceSent {
    #[inline]
    fn upcast_from(
        old: InvoiceSentV3,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.rows, &old.vat);
        ::core::result::Result::Ok(Self {
            lines: old.rows,
            vat: old.vat,
        })
    }
}
const _: () = if <InvoiceSentV2 as ::outbox_runtime::Payload>::VERSION != 0 {
    ::core::assert!(
        < InvoiceSentV2 as ::outbox_runtime::Payload > ::RETIRED,
        "`from` must name a `retired` event, because it defines the next version; to map a producer's event to your own type, put `#[event(from = TheirEvent)]` on a variant of an `EventSet`"
    );
    ::core::assert!(
        < InvoiceSentV2 as ::outbox_runtime::Payload > ::VERSION == 2u16 &&
        ::outbox_runtime::__private::same_name(< InvoiceSentV2 as
        ::outbox_runtime::Payload > ::TYPE, "invoice.sent"),
        "`from` must name version 2 of `invoice.sent`"
    );
};
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<InvoiceSentV2> for InvoiceSentV3 {
    #[inline]
    fn upcast_from(
        old: InvoiceSentV2,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let convert: fn(
            InvoiceSentV2,
            &::outbox_runtime::EventContext,
        ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> = parse_lines;
        convert(old, cx)
    }
}
#[doc(hidden)]
pub type InvoiceSentV4 = InvoiceSent;
const _: ::core::marker::PhantomData<(InvoiceSentV3, InvoiceSentV4)> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for InvoiceSent {}
::outbox_runtime::__private::describe_event! {
    { event_type : "invoice.sent", formerly : & [], oldest_version : 3u16, latest_version
    : 4u16, compatible_version : < InvoiceSent as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(InvoiceSent)), retired : false, redactions : & [], check : | raw |
    < InvoiceSent as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), }
    schemas : & [::outbox_runtime::__private::schema_of:: < InvoiceSentV3 >,
    ::outbox_runtime::__private::schema_of:: < InvoiceSent >], type_names : &
    [::core::any::type_name:: < InvoiceSentV3 >, ::core::any::type_name:: < InvoiceSent
    >], show : & [| raw | < InvoiceSentV3 as ::outbox_runtime::Payload > ::load(raw)
    .map(| _event | ::std::vec::Vec::from([("rows",
    ::outbox_runtime::__private::Show::new(& _event.rows).show()), ("vat",
    ::outbox_runtime::__private::Show::new(& _event.vat).show())])), | raw | <
    InvoiceSent as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("lines", ::outbox_runtime::__private::Show::new(& _event
    .lines).show()), ("vat", ::outbox_runtime::__private::Show::new(& _event.vat)
    .show())]))], upcast : | raw | ::outbox_runtime::__private::upcast_to_json(<
    InvoiceSent as ::outbox_runtime::Payload > ::load(raw)), rewrite :
    ::outbox_runtime::__private::rewrite_json:: < InvoiceSent >,
}
///Version 1 of the `crate.sent` payload, generated from the changelog of [`CrateSent`].
#[doc(hidden)]
pub struct CrateSentV1(::outbox_runtime::__private::Json);
#[automatically_derived]
impl ::core::fmt::Debug for CrateSentV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("CrateSentV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for CrateSentV1 {
    const TYPE: &'static str = "crate.sent";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &["package.sent", "box.sent"];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::json::<Self>(raw).map(Self)
    }
}
///Version 2 of the `crate.sent` payload, generated from the changelog of [`CrateSent`].
#[doc(hidden)]
pub struct CrateSentV2(::outbox_runtime::__private::Json);
#[automatically_derived]
impl ::core::fmt::Debug for CrateSentV2 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("CrateSentV2").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for CrateSentV2 {
    const TYPE: &'static str = "crate.sent";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &["package.sent", "box.sent"];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::json_or_upcast::<Self, CrateSentV1>(raw, Self)
    }
}
///Version 3 of the `crate.sent` payload, generated from the changelog of [`CrateSent`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct CrateSentV3 {
    ///The `weight` field of version 3.
    pub weight: CrateWeight,
}
#[automatically_derived]
impl ::core::fmt::Debug for CrateSentV3 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("CrateSentV3").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for CrateSentV3 {
    const TYPE: &'static str = "crate.sent";
    const VERSION: u16 = 3u16;
    const FORMERLY: &'static [&'static str] = &["package.sent", "box.sent"];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, CrateSentV2>(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for CrateSent {
    const TYPE: &'static str = "crate.sent";
    const VERSION: u16 = 4u16;
    const FORMERLY: &'static [&'static str] = &["package.sent", "box.sent"];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, CrateSentV3>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<CrateSentV1> for CrateSentV2 {
    #[inline]
    fn upcast_from(
        old: CrateSentV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let convert: fn(
            ::outbox_runtime::__private::Json,
            &::outbox_runtime::EventContext,
        ) -> ::core::result::Result<::outbox_runtime::__private::Json, _> = gram;
        ::core::result::Result::Ok(Self(convert(old.0, cx)?))
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<CrateSentV2> for CrateSentV3 {
    #[inline]
    fn upcast_from(
        old: CrateSentV2,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let convert: fn(
            ::outbox_runtime::__private::Json,
            &::outbox_runtime::EventContext,
        ) -> ::core::result::Result<::outbox_runtime::__private::Json, _> = wrapped;
        ::outbox_runtime::__private::from_json(&convert(old.0, cx)?)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<CrateSentV3> for CrateSent {
    #[inline]
    fn upcast_from(
        old: CrateSentV3,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.weight);
        ::core::result::Result::Ok(Self {
            weight: old.weight,
            fragile: false,
        })
    }
}
#[doc(hidden)]
pub type CrateSentV4 = CrateSent;
const _: ::core::marker::PhantomData<
    (CrateSentV1, CrateSentV2, CrateSentV3, CrateSentV4),
> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for CrateSent {}
::outbox_runtime::__private::describe_event! {
    { event_type : "crate.sent", formerly : & ["package.sent", "box.sent"],
    oldest_version : 3u16, latest_version : 4u16, compatible_version : < CrateSent as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(CrateSent)), retired
    : false, redactions : & [], check : | raw | < CrateSent as ::outbox_runtime::Payload
    > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < CrateSentV3 >,
    ::outbox_runtime::__private::schema_of:: < CrateSent >], type_names : &
    [::core::any::type_name:: < CrateSentV3 >, ::core::any::type_name:: < CrateSent >],
    show : & [| raw | < CrateSentV3 as ::outbox_runtime::Payload > ::load(raw).map(|
    _event | ::std::vec::Vec::from([("weight", ::outbox_runtime::__private::Show::new(&
    _event.weight).show())])), | raw | < CrateSent as ::outbox_runtime::Payload >
    ::load(raw).map(| _event | ::std::vec::Vec::from([("weight",
    ::outbox_runtime::__private::Show::new(& _event.weight).show()), ("fragile",
    ::outbox_runtime::__private::Show::new(& _event.fragile).show())]))], upcast : | raw
    | ::outbox_runtime::__private::upcast_to_json(< CrateSent as
    ::outbox_runtime::Payload > ::load(raw)), rewrite :
    ::outbox_runtime::__private::rewrite_json:: < CrateSent >,
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SeatTakenV1 {
    const TYPE: &'static str = "chair.taken";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    const RETIRED: bool = true;
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
::outbox_runtime::__private::describe_event! {
    { event_type : "chair.taken", formerly : & [], oldest_version : 1u16, latest_version
    : 1u16, compatible_version : < SeatTakenV1 as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(SeatTakenV1)), retired : true, redactions : & [], check : | raw |
    < SeatTakenV1 as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), }
    schemas : & [::outbox_runtime::__private::schema_of:: < SeatTakenV1 >], type_names :
    & [::core::any::type_name:: < SeatTakenV1 >], show : & [| raw | < SeatTakenV1 as
    ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("row_and_number", ::outbox_runtime::__private::Show::new(&
    _event.row_and_number).show())]))], upcast : | _ |
    ::core::result::Result::Ok(::core::option::Option::None),
}
#[automatically_derived]
impl ::outbox_runtime::Payload for SeatTaken {
    const TYPE: &'static str = "chair.taken";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    fn external_steps(
        steps: &mut ::std::vec::Vec<::outbox_runtime::__private::ExternalStep>,
    ) {
        <SeatTakenV1 as ::outbox_runtime::Payload>::external_steps(steps);
    }
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, SeatTakenV1>(raw)
    }
}
const _: () = if <SeatTakenV1 as ::outbox_runtime::Payload>::VERSION != 0 {
    ::core::assert!(
        < SeatTakenV1 as ::outbox_runtime::Payload > ::RETIRED,
        "`from` must name a `retired` event, because it defines the next version; to map a producer's event to your own type, put `#[event(from = TheirEvent)]` on a variant of an `EventSet`"
    );
    ::core::assert!(
        < SeatTakenV1 as ::outbox_runtime::Payload > ::VERSION == 1u16 &&
        ::outbox_runtime::__private::same_name(< SeatTakenV1 as ::outbox_runtime::Payload
        > ::TYPE, "chair.taken"), "`from` must name version 1 of `chair.taken`"
    );
};
#[doc(hidden)]
pub type SeatTakenV2 = SeatTaken;
const _: ::core::marker::PhantomData<(SeatTakenV2,)> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for SeatTaken {}
::outbox_runtime::__private::describe_event! {
    { event_type : "chair.taken", formerly : & [], oldest_version : 2u16, latest_version
    : 2u16, compatible_version : < SeatTaken as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(SeatTaken)), retired : false, redactions : & [], check : | raw | <
    SeatTaken as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), }
    schemas : & [::outbox_runtime::__private::schema_of:: < SeatTaken >], type_names : &
    [::core::any::type_name:: < SeatTaken >], show : & [| raw | < SeatTaken as
    ::outbox_runtime::Payload > ::load(raw).map(| _event | ::std::vec::Vec::from([("row",
    ::outbox_runtime::__private::Show::new(& _event.row).show()), ("number",
    ::outbox_runtime::__private::Show::new(& _event.number).show())]))], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< SeatTaken as ::outbox_runtime::Payload
    > ::load(raw)), rewrite : ::outbox_runtime::__private::rewrite_json:: < SeatTaken >,
}
///Version 1 of the `wire.formed` payload, generated from the changelog of [`WireFormed`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct WireFormedV1 {
    ///The `inner_name` field of version 1.
    pub inner_name: String,
    ///The `perhaps` field of version 1.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub perhaps: Option<String>,
    ///The `shape` field of version 1.
    pub shape: Shape,
    ///The `tree` field of version 1.
    pub tree: Tree,
    ///The `old_name` field of version 1.
    #[serde(rename = "old-name", default)]
    pub old_name: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for WireFormedV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("WireFormedV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for WireFormedV1 {
    const TYPE: &'static str = "wire.formed";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
///Version 2 of the `wire.formed` payload, generated from the changelog of [`WireFormed`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct WireFormedV2 {
    ///The `inner_name` field of version 2.
    pub inner_name: String,
    ///The `with_default` field of version 2.
    #[serde(default)]
    pub with_default: u8,
    ///The `perhaps` field of version 2.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub perhaps: Option<String>,
    ///The `shape` field of version 2.
    pub shape: Shape,
    ///The `tree` field of version 2.
    pub tree: Tree,
    ///The `old_name` field of version 2.
    #[serde(rename = "old-name", default)]
    pub old_name: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for WireFormedV2 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("WireFormedV2").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for WireFormedV2 {
    const TYPE: &'static str = "wire.formed";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, WireFormedV1>(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for WireFormed {
    const TYPE: &'static str = "wire.formed";
    const VERSION: u16 = 3u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, WireFormedV2>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<WireFormedV1> for WireFormedV2 {
    #[inline]
    fn upcast_from(
        old: WireFormedV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (
            cx,
            &old,
            &old.inner_name,
            &old.perhaps,
            &old.shape,
            &old.tree,
            &old.old_name,
        );
        ::core::result::Result::Ok(Self {
            inner_name: old.inner_name,
            with_default: 7,
            perhaps: old.perhaps,
            shape: old.shape,
            tree: old.tree,
            old_name: old.old_name,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<WireFormedV2> for WireFormed {
    #[inline]
    fn upcast_from(
        old: WireFormedV2,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (
            cx,
            &old,
            &old.inner_name,
            &old.with_default,
            &old.perhaps,
            &old.shape,
            &old.tree,
            &old.old_name,
        );
        ::core::result::Result::Ok(Self {
            outer_name: old.inner_name,
            with_default: old.with_default,
            perhaps: old.perhaps,
            shape: old.shape,
            tree: old.tree,
        })
    }
}
#[doc(hidden)]
pub type WireFormedV3 = WireFormed;
const _: ::core::marker::PhantomData<(WireFormedV1, WireFormedV2, WireFormedV3)> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for WireFormed {}
::outbox_runtime::__private::describe_event! {
    { event_type : "wire.formed", formerly : & [], oldest_version : 1u16, latest_version
    : 3u16, compatible_version : < WireFormed as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(WireFormed)), retired : false, redactions : & [], check : | raw |
    < WireFormed as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), }
    schemas : & [::outbox_runtime::__private::schema_of:: < WireFormedV1 >,
    ::outbox_runtime::__private::schema_of:: < WireFormedV2 >,
    ::outbox_runtime::__private::schema_of:: < WireFormed >], type_names : &
    [::core::any::type_name:: < WireFormedV1 >, ::core::any::type_name:: < WireFormedV2
    >, ::core::any::type_name:: < WireFormed >], show : & [| raw | < WireFormedV1 as
    ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("inner_name", ::outbox_runtime::__private::Show::new(& _event
    .inner_name).show()), ("perhaps", ::outbox_runtime::__private::Show::new(& _event
    .perhaps).show()), ("shape", ::outbox_runtime::__private::Show::new(& _event.shape)
    .show()), ("tree", ::outbox_runtime::__private::Show::new(& _event.tree).show()),
    ("old_name", ::outbox_runtime::__private::Show::new(& _event.old_name).show())])), |
    raw | < WireFormedV2 as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("inner_name", ::outbox_runtime::__private::Show::new(& _event
    .inner_name).show()), ("with_default", ::outbox_runtime::__private::Show::new(&
    _event.with_default).show()), ("perhaps", ::outbox_runtime::__private::Show::new(&
    _event.perhaps).show()), ("shape", ::outbox_runtime::__private::Show::new(& _event
    .shape).show()), ("tree", ::outbox_runtime::__private::Show::new(& _event.tree)
    .show()), ("old_name", ::outbox_runtime::__private::Show::new(& _event.old_name)
    .show())])), | raw | < WireFormed as ::outbox_runtime::Payload > ::load(raw).map(|
    _event | ::std::vec::Vec::from([("outer_name",
    ::outbox_runtime::__private::Show::new(& _event.outer_name).show()), ("with_default",
    ::outbox_runtime::__private::Show::new(& _event.with_default).show()), ("perhaps",
    ::outbox_runtime::__private::Show::new(& _event.perhaps).show()), ("shape",
    ::outbox_runtime::__private::Show::new(& _event.shape).show()), ("tree",
    ::outbox_runtime::__private::Show::new(& _event.tree).show())]))], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< WireFormed as ::outbox_runtime::Payload
    > ::load(raw)), rewrite : ::outbox_runtime::__private::rewrite_json:: < WireFormed >,
    removed : & [(3u16, "old-name")],
}
///Version 1 of the `timer.started` payload, generated from the changelog of [`TimerStarted`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct TimerStartedV1 {
    ///The `length` field of version 1.
    #[serde(with = "in_seconds")]
    #[schemars(with = "u64")]
    pub length: Duration,
}
#[automatically_derived]
impl ::core::fmt::Debug for TimerStartedV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("TimerStartedV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for TimerStartedV1 {
    const TYPE: &'static str = "timer.started";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for TimerStarted {
    const TYPE: &'static str = "timer.started";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, TimerStartedV1>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<TimerStartedV1> for TimerStarted {
    #[inline]
    fn upcast_from(
        old: TimerStartedV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.length);
        ::core::result::Result::Ok(Self {
            length: <Duration as ::core::convert::From<Duration>>::from(old.length),
        })
    }
}
#[doc(hidden)]
pub type TimerStartedV2 = TimerStarted;
const _: ::core::marker::PhantomData<(TimerStartedV1, TimerStartedV2)> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for TimerStarted {}
::outbox_runtime::__private::describe_event! {
    { event_type : "timer.started", formerly : & [], oldest_version : 1u16,
    latest_version : 2u16, compatible_version : < TimerStarted as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(TimerStarted)),
    retired : false, redactions : & [], check : | raw | < TimerStarted as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < TimerStartedV1 >,
    ::outbox_runtime::__private::schema_of:: < TimerStarted >], type_names : &
    [::core::any::type_name:: < TimerStartedV1 >, ::core::any::type_name:: < TimerStarted
    >], show : & [| raw | < TimerStartedV1 as ::outbox_runtime::Payload > ::load(raw)
    .map(| _event | ::std::vec::Vec::from([("length",
    ::outbox_runtime::__private::Show::new(& _event.length).show())])), | raw | <
    TimerStarted as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("length", ::outbox_runtime::__private::Show::new(& _event
    .length).show())]))], upcast : | raw | ::outbox_runtime::__private::upcast_to_json(<
    TimerStarted as ::outbox_runtime::Payload > ::load(raw)), rewrite :
    ::outbox_runtime::__private::rewrite_json:: < TimerStarted >,
}
///Version 1 of the `flat.laid` payload, generated from the changelog of [`FlatLaid`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct FlatLaidV1 {
    ///The `base` field of version 1.
    #[serde(flatten)]
    pub base: FlatBase,
}
#[automatically_derived]
impl ::core::fmt::Debug for FlatLaidV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("FlatLaidV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for FlatLaidV1 {
    const TYPE: &'static str = "flat.laid";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for FlatLaid {
    const TYPE: &'static str = "flat.laid";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, FlatLaidV1>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<FlatLaidV1> for FlatLaid {
    #[inline]
    fn upcast_from(
        old: FlatLaidV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.base);
        ::core::result::Result::Ok(Self { base: old.base, height: 3 })
    }
}
#[doc(hidden)]
pub type FlatLaidV2 = FlatLaid;
const _: ::core::marker::PhantomData<(FlatLaidV1, FlatLaidV2)> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for FlatLaid {}
::outbox_runtime::__private::describe_event! {
    { event_type : "flat.laid", formerly : & [], oldest_version : 1u16, latest_version :
    2u16, compatible_version : < FlatLaid as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(FlatLaid)), retired : false, redactions : & [], check : | raw | <
    FlatLaid as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas
    : & [::outbox_runtime::__private::schema_of:: < FlatLaidV1 >,
    ::outbox_runtime::__private::schema_of:: < FlatLaid >], type_names : &
    [::core::any::type_name:: < FlatLaidV1 >, ::core::any::type_name:: < FlatLaid >],
    show : & [| raw | < FlatLaidV1 as ::outbox_runtime::Payload > ::load(raw).map(|
    _event | ::std::vec::Vec::from([("base", ::outbox_runtime::__private::Show::new(&
    _event.base).show())])), | raw | < FlatLaid as ::outbox_runtime::Payload >
    ::load(raw).map(| _event | ::std::vec::Vec::from([("base",
    ::outbox_runtime::__private::Show::new(& _event.base).show()), ("height",
    ::outbox_runtime::__private::Show::new(& _event.height).show())]))], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< FlatLaid as ::outbox_runtime::Payload >
    ::load(raw)), rewrite : ::outbox_runtime::__private::rewrite_json:: < FlatLaid >,
}
///Version 1 of the `badge.printed` payload, generated from the changelog of [`BadgePrinted`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct BadgePrintedV1 {
    ///The `type_` field of version 1.
    #[serde()]
    pub type_: String,
    ///The `copies` field of version 1.
    #[serde()]
    pub copies: u32,
    ///The `size` field of version 1.
    #[serde(flatten)]
    pub size: BadgeWidth,
}
#[automatically_derived]
impl ::core::fmt::Debug for BadgePrintedV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("BadgePrintedV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for BadgePrintedV1 {
    const TYPE: &'static str = "badge.printed";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for BadgePrinted {
    const TYPE: &'static str = "badge.printed";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, BadgePrintedV1>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<BadgePrintedV1> for BadgePrinted {
    #[inline]
    fn upcast_from(
        old: BadgePrintedV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.type_, &old.copies, &old.size);
        ::core::result::Result::Ok(Self {
            kind: <String as ::core::convert::From<String>>::from(old.type_),
            copies: <u32 as ::core::convert::From<u32>>::from(old.copies),
            size: {
                let convert: fn(BadgeWidth) -> BadgeSize = square;
                convert(old.size)
            },
        })
    }
}
#[doc(hidden)]
pub type BadgePrintedV2 = BadgePrinted;
const _: ::core::marker::PhantomData<(BadgePrintedV1, BadgePrintedV2)> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for BadgePrinted {}
::outbox_runtime::__private::describe_event! {
    { event_type : "badge.printed", formerly : & [], oldest_version : 1u16,
    latest_version : 2u16, compatible_version : < BadgePrinted as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(BadgePrinted)),
    retired : false, redactions : & [], check : | raw | < BadgePrinted as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < BadgePrintedV1 >,
    ::outbox_runtime::__private::schema_of:: < BadgePrinted >], type_names : &
    [::core::any::type_name:: < BadgePrintedV1 >, ::core::any::type_name:: < BadgePrinted
    >], show : & [| raw | < BadgePrintedV1 as ::outbox_runtime::Payload > ::load(raw)
    .map(| _event | ::std::vec::Vec::from([("type_",
    ::outbox_runtime::__private::Show::new(& _event.type_).show()), ("copies",
    ::outbox_runtime::__private::Show::new(& _event.copies).show()), ("size",
    ::outbox_runtime::__private::Show::new(& _event.size).show())])), | raw | <
    BadgePrinted as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("kind", ::outbox_runtime::__private::Show::new(& _event.kind)
    .show()), ("size", ::outbox_runtime::__private::Show::new(& _event.size).show())]))],
    upcast : | raw | ::outbox_runtime::__private::upcast_to_json(< BadgePrinted as
    ::outbox_runtime::Payload > ::load(raw)), rewrite :
    ::outbox_runtime::__private::rewrite_json:: < BadgePrinted >,
}
///Version 1 of the `coin.minted` payload, generated from the changelog of [`CoinMinted`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct CoinMintedV1 {
    ///The `weight` field of version 1.
    pub weight: CrateWeight,
    ///The `mint` field of version 1.
    pub mint: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for CoinMintedV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("CoinMintedV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for CoinMintedV1 {
    const TYPE: &'static str = "coin.minted";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for CoinMinted {
    const TYPE: &'static str = "coin.minted";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, CoinMintedV1>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::event::UpcastFrom<CoinMintedV1> for CoinMinted {
    #[inline]
    fn upcast_from(
        old: CoinMintedV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.weight, &old.mint);
        ::core::result::Result::Ok(Self { weight: old.weight })
    }
}
#[doc(hidden)]
pub type CoinMintedV2 = CoinMinted;
const _: ::core::marker::PhantomData<(CoinMintedV1, CoinMintedV2)> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for CoinMinted {}
::outbox_runtime::__private::describe_event! {
    { event_type : "coin.minted", formerly : & [], oldest_version : 1u16, latest_version
    : 2u16, compatible_version : < CoinMinted as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(CoinMinted)), retired : false, redactions : &
    [::outbox_runtime::event::Redaction::Fields(& ["mint"]),
    ::outbox_runtime::event::Redaction::Fields(& [])], defaults : ||
    ::std::vec::Vec::from([::outbox_runtime::__private::FieldDefault::of:: < CoinMintedV1
    > (| event | & event.mint).json()]), shapes : &
    [::outbox_runtime::__private::shape_of:: < CoinMintedV1 >,
    ::outbox_runtime::__private::shape_of:: < CoinMinted >], check : | raw | < CoinMinted
    as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < CoinMintedV1 >,
    ::outbox_runtime::__private::schema_of:: < CoinMinted >], type_names : &
    [::core::any::type_name:: < CoinMintedV1 >, ::core::any::type_name:: < CoinMinted >],
    show : & [| raw | < CoinMintedV1 as ::outbox_runtime::Payload > ::load(raw).map(|
    _event | ::std::vec::Vec::from([("weight", ::outbox_runtime::__private::Show::new(&
    _event.weight).show()), ("mint", ::outbox_runtime::__private::Show::new(& _event
    .mint).show())])), | raw | < CoinMinted as ::outbox_runtime::Payload > ::load(raw)
    .map(| _event | ::std::vec::Vec::from([("weight",
    ::outbox_runtime::__private::Show::new(& _event.weight).show())]))], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< CoinMinted as ::outbox_runtime::Payload
    > ::load(raw)), rewrite : ::outbox_runtime::__private::rewrite_json:: < CoinMinted >,
    removed : & [(2u16, "mint")],
}
#[automatically_derived]
impl ::outbox_runtime::EventSet for History {
    fn required_upcasters(
        steps: &mut ::std::vec::Vec<::outbox_runtime::__private::ExternalStep>,
    ) {
        <PurchasePlaced as ::outbox_runtime::Payload>::external_steps(steps);
        <CrateSent as ::outbox_runtime::Payload>::external_steps(steps);
    }
    #[inline]
    fn __type_names() -> ::std::vec::Vec<&'static ::core::primitive::str> {
        ::std::vec::Vec::from([
            ::core::any::type_name::<PurchasePlaced>(),
            ::core::any::type_name::<CrateSent>(),
        ])
    }
    fn event_types(types: &mut ::std::vec::Vec<&'static ::core::primitive::str>) {
        types.push(<PurchasePlaced as ::outbox_runtime::Payload>::TYPE);
        types.extend_from_slice(<PurchasePlaced as ::outbox_runtime::Payload>::FORMERLY);
        types.push(<CrateSent as ::outbox_runtime::Payload>::TYPE);
        types.extend_from_slice(<CrateSent as ::outbox_runtime::Payload>::FORMERLY);
    }
    #[inline]
    fn decode(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<
        ::std::vec::Vec<Self>,
        ::outbox_runtime::event::DecodeError,
    > {
        if ::outbox_runtime::__private::has_type(
            raw,
            <PurchasePlaced as ::outbox_runtime::Payload>::TYPE,
            <PurchasePlaced as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            return <PurchasePlaced as ::outbox_runtime::Payload>::load(raw)
                .map(|event| ::std::vec::Vec::from([Self::Purchase(event)]));
        }
        if ::outbox_runtime::__private::has_type(
            raw,
            <CrateSent as ::outbox_runtime::Payload>::TYPE,
            <CrateSent as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            return <CrateSent as ::outbox_runtime::Payload>::load(raw)
                .map(|event| ::std::vec::Vec::from([Self::Crate(event)]));
        }
        ::core::result::Result::Err(
            ::outbox_runtime::event::DecodeError::unknown_type(&raw.event_type),
        )
    }
}
#[automatically_derived]
impl ::core::convert::From<PurchasePlaced> for History {
    fn from(event: PurchasePlaced) -> Self {
        Self::Purchase(event)
    }
}
#[automatically_derived]
impl ::core::convert::From<CrateSent> for History {
    fn from(event: CrateSent) -> Self {
        Self::Crate(event)
    }
}
const _: () = {
    ::core::assert!(
        ! ::outbox_runtime::__private::names_overlap(< PurchasePlaced as
        ::outbox_runtime::Payload > ::TYPE, < PurchasePlaced as ::outbox_runtime::Payload
        > ::FORMERLY, < CrateSent as ::outbox_runtime::Payload > ::TYPE, < CrateSent as
        ::outbox_runtime::Payload > ::FORMERLY),
        "`PurchasePlaced` and `CrateSent` share a `type` or `formerly` name, so decoding is ambiguous; remove one from this set, or keep the name only on the event that was stored under it"
    );
};
::outbox_runtime::__private::inventory::submit! {
    ::outbox_runtime::__private::EventSetDescriptor { check : | raw | < History as
    ::outbox_runtime::EventSet > ::decode(raw).map(::core::mem::drop), }
}
