extension Roost {
    /// Yields every event from now on, until the task is canceled or the client is released.
    public func events() -> AsyncStream<Event> {
        let events = subscribe()
        return AsyncStream(unfolding: { await events.next() }, onCancel: { events.cancel() })
    }

    /// Yields the result of `query` now, and again whenever it changes.
    public func observe<T: Equatable & Sendable>(
        _ query: @escaping @Sendable (Roost) async throws -> T
    ) -> AsyncThrowingStream<T, Error> {
        let events = subscribe()
        return AsyncThrowingStream(bufferingPolicy: .bufferingNewest(1)) { output in
            output.onTermination = { _ in events.cancel() }
            Task {
                do {
                    var previous: T?
                    repeat {
                        let value = try await query(self)
                        if value != previous { output.yield(value) }
                        previous = value
                    } while await events.waitForChange()
                    output.finish()
                } catch {
                    output.finish(throwing: error)
                }
            }
        }
    }
}

extension EventStream {
    /// Returns false once the stream has ended. A `changed` event precedes each batch of messages.
    fileprivate func waitForChange() async -> Bool {
        while let event = await next() {
            if case .message = event { continue }
            return true
        }
        return false
    }
}
