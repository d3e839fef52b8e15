using System.Runtime.InteropServices;
using System.Text.Json;
using System.Text.Json.Serialization;

namespace RoostSdk;

/// <summary>The C interface; see roost.h.</summary>
internal static class Native
{
    private const string Library = "roost_sdk_ffi";

    private static readonly JsonSerializerOptions Json = new()
    {
        PropertyNamingPolicy = JsonNamingPolicy.SnakeCaseLower,
        Converters = { new JsonStringEnumConverter() },
    };

    // A static field keeps the delegate alive while native code can call it.
    private static readonly Callback Complete = (context, json) =>
    {
        var handle = GCHandle.FromIntPtr(context);
        ((TaskCompletionSource<string>)handle.Target!).SetResult(Marshal.PtrToStringUTF8(json)!);
        handle.Free();
    };

    [UnmanagedFunctionPointer(CallingConvention.Cdecl)]
    private delegate void Callback(nint context, nint json);

    internal static async Task<T> CallAsync<T>(ulong handle, string method, object?[] arguments)
    {
        var json = JsonSerializer.Serialize(arguments, Json);
        TaskCompletionSource<string> reply =
            new(TaskCreationOptions.RunContinuationsAsynchronously);
        Start(handle, method, json, Complete, GCHandle.ToIntPtr(GCHandle.Alloc(reply)));
        using var document = JsonDocument.Parse(await reply.Task.ConfigureAwait(false));
        var response = document.RootElement;
        return response.TryGetProperty("error", out var error)
            ? throw RoostException.From(error, response.GetProperty("message").As<string>())
            : response.GetProperty("value").As<T>();
    }

    /// <summary>Calls a method that completes on the calling thread.</summary>
    internal static T Call<T>(ulong handle, string method, object?[] arguments) =>
        CallAsync<T>(handle, method, arguments).GetAwaiter().GetResult();

    internal static T As<T>(this JsonElement element) => element.Deserialize<T>(Json)!;

    internal static bool HaveSameJson<T>(T first, T second) => JsonElement.DeepEquals(
        JsonSerializer.SerializeToElement(first), JsonSerializer.SerializeToElement(second));

    /// <summary>Skips nested objects, because the order of a dictionary is arbitrary.</summary>
    internal static int HashJson<T>(T record) => JsonSerializer.SerializeToElement(record)
        .EnumerateObject()
        .Where(field => field.Value.ValueKind is JsonValueKind.String or JsonValueKind.Number)
        .Aggregate(0, (hash, field) => HashCode.Combine(hash, field.Value.GetRawText()));

    [DllImport(Library, EntryPoint = "roost_release")]
    internal static extern void Release(ulong handle);

    [DllImport(Library, EntryPoint = "roost_call")]
    private static extern void Start(
        ulong handle,
        [MarshalAs(UnmanagedType.LPUTF8Str)] string method,
        [MarshalAs(UnmanagedType.LPUTF8Str)] string arguments,
        Callback callback,
        nint context);
}
