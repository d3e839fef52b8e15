package roost

import kotlinx.coroutines.flow.Flow
import kotlinx.coroutines.flow.distinctUntilChanged
import kotlinx.coroutines.flow.flow

/** Emits the result of [query] now, and again whenever it changes. Cancel it before closing. */
fun <T> Roost.observe(query: suspend Roost.() -> T): Flow<T> = flow {
    subscribe().use { changes ->
        do emit(query()) while (changes.changed())
    }
}.distinctUntilChanged()
