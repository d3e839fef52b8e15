// A terminal chat with one person. Arguments: SERVER YOUR_NUMBER THEIR_NUMBER

using System.Security.Cryptography;
using RoostSdk;

var (server, phone, chat) = (args[0], args[1], args[2]);
using var roost = await Roost.OpenAsync(
    new() { Path = $"{phone}.db", Servers = [server], StorageKey = StorageKey($"{phone}.key") });
roost.EventReceived += (_, received) =>
{
    if (received is Event.Typing { IsTyping: true, User: var user })
        Console.WriteLine($"{user} is typing");
};
var account = await roost.AccountAsync() ?? await SignUp();
Console.WriteLine($"Signed in as {account.User}");
_ = Show();
while (await Task.Run(Console.ReadLine) is { } line) await roost.SendAsync(chat, line);

// A real app protects this key with DPAPI.
byte[] StorageKey(string file)
{
    if (!File.Exists(file)) File.WriteAllBytes(file, RandomNumberGenerator.GetBytes(32));
    return File.ReadAllBytes(file);
}

async Task<Account> SignUp()
{
    var request = await roost.RequestPinAsync(phone);
    Console.WriteLine("Enter the PIN");
    while (true)
    {
        try
        {
            var pin = Console.ReadLine() ?? throw new EndOfStreamException();
            return await roost.SignUpAsync(request, pin, "csharp");
        }
        catch (RoostException.Server error) when (error.Code == "WRONG_PIN")
        {
            Console.WriteLine("Wrong PIN; try again");
        }
    }
}

async Task Show()
{
    Dictionary<long, string> shown = [];
    await foreach (var messages in roost.Observe(() => roost.GetMessagesAsync(chat, 50)))
    {
        foreach (var message in messages)
        {
            var line = $"{message.Author}: {message.Text} {message.Status}";
            if (shown.GetValueOrDefault(message.LocalId) != line) Console.WriteLine(line);
            shown[message.LocalId] = line;
        }
    }
}
