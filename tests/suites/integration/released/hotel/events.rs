//! The application's events and aggregates.

use outbox_runtime::prelude::*;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.booked", version = 1)]
pub struct Booked {
    pub cents: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.extended", version = 1)]
pub struct Extended {
    pub nights: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.reminder_due", version = 1)]
pub struct ReminderDue {
    pub topic: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.registered", version = 1, redact(email))]
pub struct Registered {
    pub email: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.night_ended", version = 1)]
pub struct NightEnded {
    pub night: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.tour_requested", version = 1)]
pub struct TourRequested {
    pub tour: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.reserve_seat", version = 1)]
pub struct ReserveSeat {
    pub tour: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.seat_reserved", version = 1)]
pub struct SeatReserved {
    pub tour: i64,
    pub seat: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.assign_guide", version = 1)]
pub struct AssignGuide {
    pub tour: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.guide_assigned", version = 1)]
pub struct GuideAssigned {
    pub tour: i64,
    pub guide: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.tour_paid", version = 1)]
pub struct TourPaid {
    pub tour: i64,
    pub cents: i64,
}

/// The state of the saga.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.excursion", version = 1)]
pub struct Excursion {
    pub tour: i64,
    pub parts: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "hotel.tour_confirmed", version = 1)]
pub struct TourConfirmed {
    pub parts: Vec<String>,
}

#[aggregate(name = "booking", key = i64, events(Booked, Extended, ReminderDue))]
pub struct Booking;

#[aggregate(name = "lodger", key = i64, events(Registered))]
pub struct Lodger;

#[aggregate(name = "calendar", key = String, events(NightEnded))]
pub struct Calendar;

#[aggregate(name = "tour", key = i64, events(TourRequested, SeatReserved, GuideAssigned, TourPaid))]
pub struct Tour;
