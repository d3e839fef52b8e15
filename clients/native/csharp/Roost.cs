using System.Runtime.CompilerServices;

namespace RoostSdk;

/// <summary>One device's chats and its session with the cluster.</summary>
public sealed partial class Roost : IDisposable
{
    private readonly ulong handle;
    private volatile bool isDisposed;

    private Roost(ulong handle)
    {
        this.handle = handle;
        RaiseEvents();
    }

    /// <summary>Raised on the synchronization context that opened the client.</summary>
    public event EventHandler<Event>? EventReceived;

    private ulong Handle => isDisposed ? throw new ObjectDisposedException(nameof(Roost)) : handle;

    /// <summary>Opens the store, and connects in the background if it has an account.</summary>
    public static async Task<Roost> OpenAsync(Options options) =>
        new(await Native.CallAsync<ulong>(0, "open", [options]));

    /// <summary>Yields the result of a query now, and again whenever it changes.</summary>
    public async IAsyncEnumerable<T> Observe<T>(
        Func<Task<T>> query, [EnumeratorCancellation] CancellationToken cancellation = default)
    {
        var events = Native.Call<ulong>(Handle, "subscribe", []);
        try
        {
            var previous = await query();
            yield return previous;
            while (await NextEvent(events).WaitAsync(cancellation) is { } next && !isDisposed)
            {
                // A `Changed` event precedes each batch of messages.
                if (next is Event.Message) continue;
                var value = await query();
                if (!Native.HaveSameJson(value, previous)) yield return previous = value;
            }
        }
        finally
        {
            Native.Release(events);
        }
    }

    /// <summary>Closes the session and the store once the calls in progress have ended.</summary>
    public void Dispose()
    {
        isDisposed = true;
        Native.Release(handle);
    }

    private static Task<Event?> NextEvent(ulong events) =>
        Native.CallAsync<Event?>(events, "next", []);

    // As with any .NET event, an exception in a handler is an unhandled exception.
    private async void RaiseEvents()
    {
        var events = Native.Call<ulong>(handle, "subscribe", []);
        while (await NextEvent(events) is { } next && !isDisposed) Raise(next);
        Native.Release(events);
    }

    // `async void` reports the exception without ending the loop above.
    private async void Raise(Event next)
    {
        await Task.CompletedTask;
        EventReceived?.Invoke(this, next);
    }
}
