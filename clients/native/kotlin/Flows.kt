package roost

import kotlinx.coroutines.flow.Flow
import kotlinx.coroutines.flow.conflate
import kotlinx.coroutines.flow.distinctUntilChanged
import kotlinx.coroutines.flow.flow
import kotlinx.coroutines.flow.map

/** Emits [Event.Reload], and then every event until the client is closed. */
fun Roost.events(): Flow<Event> = flow {
    subscribe().use { events ->
        emit(Event.Reload)
        while (true) emit(events.next() ?: break)
    }
}

/** Emits the result of [query] now, and again whenever it changes. Cancel it before closing. */
fun <T> Roost.observe(query: suspend Roost.() -> T): Flow<T> =
    events().conflate().map { query() }.distinctUntilChanged()
