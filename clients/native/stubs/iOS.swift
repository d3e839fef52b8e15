// The signatures that the iOS snippet in docs/build/native-sdk.md uses, so that it can be type-checked
// without Apple's SDKs.

import Foundation

// The app's own code.
func loadStorageKey() -> Data { fatalError() }
let storePath = ""
func postLocalNotifications<T>(_ notifications: [T]) {}

// UIKit
struct UIBackgroundTaskIdentifier {}
class UIApplication {
    enum State { case background }
    var applicationState: State { fatalError() }
    func beginBackgroundTask() -> UIBackgroundTaskIdentifier { fatalError() }
    func endBackgroundTask(_ identifier: UIBackgroundTaskIdentifier) {}
}

// UserNotifications
class UNNotificationContent {
    var targetContentIdentifier: String?
    var threadIdentifier = ""
    func mutableCopy() -> Any { fatalError() }
}
class UNMutableNotificationContent: UNNotificationContent {
    var title = "", subtitle = "", body = "", categoryIdentifier = ""
    var badge: NSNumber?
}
struct UNNotificationRequest { let identifier: String, content: UNNotificationContent }
struct UNNotification { let request: UNNotificationRequest }
struct UNNotificationResponse { let actionIdentifier: String, notification: UNNotification }
let UNNotificationDismissActionIdentifier = ""
class UNUserNotificationCenter {
    class func current() -> UNUserNotificationCenter { fatalError() }
    func deliveredNotifications() async -> [UNNotification] { [] }
    func removeDeliveredNotifications(withIdentifiers: [String]) {}
    func setBadgeCount(_ count: Int) async throws {}
}
class UNNotificationServiceExtension {
    func didReceive(
        _ request: UNNotificationRequest,
        withContentHandler contentHandler: @escaping (UNNotificationContent) -> Void
    ) {}
}
